"""The arithmetic of a comparison: medians of the rounds, and their ratios.

A ratio says how many times better ringkv is in one round: its rate divided by theirs, or their P99
divided by its own. The report has the median of these ratios, and its 95 % confidence interval.
If that includes 1, the rounds do not show which store is faster, and the stores are *level*.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from math import comb
from statistics import median
from typing import Final

from tests.bench.common.figures import Timing, calls_needed
from tests.bench.compare.rounds import Sample

OURS: Final = "ringkv"
OURS_ONE_SLOT: Final = "ringkv-one-slot"
LEVEL: Final = "level"


@dataclass(frozen=True)
class Spread:
    """The median of a figure over all rounds, and the ends of its range or confidence interval."""

    median: float
    least: float
    most: float


def spread(values: Iterable[float]) -> Spread:
    """Return the spread of one or more values.

    >>> spread([3.0, 1.0, 2.0])
    Spread(median=2.0, least=1.0, most=3.0)
    """
    ordered = sorted(values)
    assert ordered
    return Spread(median(ordered), ordered[0], ordered[-1])


def confident_median(values: Iterable[float]) -> Spread:
    """Return the median, and its 95 % confidence interval by the sign test.

    Unlike the range, this narrows with more values. For fewer than nine, it is the range.

    >>> confident_median(range(1, 22)), confident_median(range(1, 6))
    (Spread(median=11, least=6, most=16), Spread(median=3, least=1, most=5))
    """
    ordered = sorted(values)
    count = len(ordered)
    left_out = 0
    while sum(comb(count, below) for below in range(left_out + 2)) <= 0.025 * 2**count:
        left_out += 1
    return spread(ordered[left_out : count - left_out])


def latencies_ms(samples: Sequence[Sample | Timing]) -> tuple[float | None, float | None]:
    """Return the median P50 and P99 of the rounds; None where a round has too few calls."""
    calls = min(sample.calls for sample in samples)
    return (
        median(sample.p50_ms for sample in samples) if calls >= calls_needed(50) else None,
        median(sample.p99_ms for sample in samples) if calls >= calls_needed(99) else None,
    )


def ratio(ours: Sequence[Sample], theirs: Sequence[Sample], *, by_p99: bool) -> Spread | None:
    """Return the median of the rounds' ratios, or None if no round has both samples."""
    of_round = {sample.round: sample for sample in theirs}
    both = [(sample, of_round[sample.round]) for sample in ours if sample.round in of_round]
    if not both:
        return None
    if by_p99:
        return confident_median(their.p99_ms / our.p99_ms for our, their in both)
    return confident_median(our.per_second / their.per_second for our, their in both)


def ratio_text(ratios: Spread) -> str:
    """Format a ratio with its confidence interval.

    >>> ratio_text(Spread(2, 1.5, 3)), ratio_text(Spread(1.1, 0.9, 1.2))
    ('2.00 (1.50 to 3.00)', 'level: 1.10 (0.90 to 1.20)')
    """
    text = f"{ratios.median:.2f} ({ratios.least:.2f} to {ratios.most:.2f})"
    is_level = round(ratios.least, 2) <= 1 <= round(ratios.most, 2)
    return f"{LEVEL}: {text}" if is_level else text
