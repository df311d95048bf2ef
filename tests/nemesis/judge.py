"""Checks the history of a run for strict serializability, and counts how operations ended.

An operation counts as *during a fault* if its time overlaps with that of a fault. A fault lasts
until its node is ready again. An operation that was neither answered nor refused is *unknown*.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, NamedTuple

from tests.nemesis.ledger import NS, Row, read_rows
from tests.nemesis.wide_transactions import PREFIX as WIDE
from tests.simulation.checkers.linearizability import Batch, Checker, Get, Put, Undecided, groups_of


class Span(NamedTuple):
    """The time of a fault, in nanoseconds of the monotonic clock."""

    kind: str
    nodes: str
    begin: int
    end: int


@dataclass
class Tally:
    """Numbers of operations by result."""

    answered: int = 0
    refused: int = 0
    unknown: int = 0

    @property
    def total(self) -> int:
        """The number of all operations."""
        return self.answered + self.refused + self.unknown

    def add(self, row: Row) -> None:
        """Count an operation."""
        if row.event.refused:
            self.refused += 1
        elif row.event.ended is None:
            self.unknown += 1
        else:
            self.answered += 1

    def merge(self, other: Tally) -> None:
        """Add the numbers of another tally."""
        self.answered += other.answered
        self.refused += other.refused
        self.unknown += other.unknown


@dataclass
class Verdict:
    """The results for some operations, or for all."""

    hurt: Tally = field(default_factory=Tally)
    """Operations during a fault."""
    calm: Tally = field(default_factory=Tally)
    written_bytes: int = 0
    """The size of all acknowledged values."""
    wide_seconds: list[float] = field(default_factory=list)
    """How long each write over hundreds of slots took, whatever its result."""
    calm_wide_seconds: list[float] = field(default_factory=list)
    """The same, for those outside of faults."""
    groups: int = 0
    violations: list[str] = field(default_factory=list)
    undecided: list[str] = field(default_factory=list)

    def merge(self, other: Verdict) -> None:
        """Add another verdict."""
        self.hurt.merge(other.hurt)
        self.calm.merge(other.calm)
        self.written_bytes += other.written_bytes
        self.wide_seconds += other.wide_seconds
        self.calm_wide_seconds += other.calm_wide_seconds
        self.groups += other.groups
        self.violations += other.violations
        self.undecided += other.undecided


class Times:
    """The times with at least one fault, as separate intervals."""

    def __init__(self, spans: Iterable[Span]) -> None:
        self._begins: list[int] = []
        self._ends: list[int] = []
        for begin, end in sorted((span.begin, span.end) for span in spans):
            if self._ends and begin <= self._ends[-1]:
                self._ends[-1] = max(end, self._ends[-1])
            else:
                self._begins.append(begin)
                self._ends.append(end)

    def touch(self, begin: int, end: int) -> bool:
        """Whether there was a fault between two times."""
        at = bisect_right(self._begins, end) - 1
        return at >= 0 and self._ends[at] >= begin

    @property
    def seconds(self) -> float:
        """The length of all intervals."""
        return sum(self._ends) / 1e9 - sum(self._begins) / 1e9


def judge_chunk(directory: Path, chunk: int, spans: Sequence[Span], skew: float) -> Verdict:
    """Check and count all operations on the keys of one chunk of time."""
    times, verdict = Times(spans), Verdict()
    events = []
    for row in read_rows(directory, [chunk]):
        events.append(row.event)
        if row.event.client != LOOK:
            is_hurt = times.touch(row.event.began, row.reported)
            (verdict.hurt if is_hurt else verdict.calm).add(row)
            verdict.written_bytes += bytes_of(row)
            if row.event.key.startswith(WIDE) and not isinstance(row.event.action, Get):
                seconds = (row.reported - row.event.began) / NS
                verdict.wide_seconds.append(seconds)
                if not is_hurt:
                    verdict.calm_wide_seconds.append(seconds)
    checker = Checker(skew, lambda op: op.ended is None or times.touch(op.began, op.ended))
    for group in groups_of(events):
        verdict.groups += 1
        try:
            if not checker.is_linearizable(group):
                ordered = sorted(group, key=lambda event: event.began)
                verdict.violations.append("no order explains:\n" + "\n".join(map(str, ordered)))
        except Undecided as error:
            verdict.undecided.append(str(error))
    return verdict


LOOK: Final = "look"
"""The client name of the last reads, which are not part of the load."""


def bytes_of(row: Row) -> int:
    """Return the size of an acknowledged write's values."""
    if row.event.ended is None:
        return 0
    match row.event.action:
        case Put(value):
            return size_of(value)
        case Batch(writes):
            return sum(size_of(w.value) for _, w in writes if isinstance(w, Put))
        case _:
            return 0


def size_of(value: Any) -> int:
    """Return the size of a text, or 8 for any other value."""
    return len(value) if isinstance(value, str) else 8
