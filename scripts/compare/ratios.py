"""The arithmetic of a comparison: medians of the rounds, and their ratios.

A ratio says how many times better ringkv is: its median rate divided by theirs, or their median P99
divided by its own. So it agrees with the published medians. The least and the greatest ratio within
a round show whether the difference is larger than the machine's own fluctuations.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from scripts.compare.rounds import Sample

OURS: Final = "ringkv"
OURS_ONE_SLOT: Final = "ringkv-one-slot"


@dataclass(frozen=True)
class Spread:
    """The median, least and greatest value of a figure over all rounds."""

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


def ratio(ours: Sequence[Sample], theirs: Sequence[Sample], *, by_p99: bool) -> Spread | None:
    """Return the ratio of the medians and its range, or None if no round has both samples."""
    of_round = {sample.round: sample for sample in theirs}
    both = [(sample, of_round[sample.round]) for sample in ours if sample.round in of_round]
    if not both:
        return None
    if by_p99:
        pairs = [(their.p99_ms, our.p99_ms) for our, their in both]
    else:
        pairs = [(our.per_second, their.per_second) for our, their in both]
    dividends, divisors = zip(*pairs, strict=True)
    ratios = [dividend / divisor for dividend, divisor in pairs]
    return Spread(median(dividends) / median(divisors), min(ratios), max(ratios))
