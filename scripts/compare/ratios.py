"""The arithmetic of a comparison: medians of the rounds, and ratios between figures of one round.

A ratio says how many times better ringkv is: its rate divided by theirs, or their P99 divided by
its own. The least and the greatest ratio of all rounds show whether the difference is larger than
the machine's own fluctuations.
"""

from __future__ import annotations

from dataclasses import dataclass
from statistics import median
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from scripts.compare.rounds import Sample

OURS: Final = "ringkv"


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
    """Return how many times better we were in each round, or None if no round has both samples."""
    of_round = {sample.round: sample for sample in theirs}
    both = [(sample, of_round[sample.round]) for sample in ours if sample.round in of_round]
    if not both:
        return None
    if by_p99:
        return spread(their.p99_ms / our.p99_ms for our, their in both)
    return spread(our.per_second / their.per_second for our, their in both)
