"""The arithmetic of a benchmark: percentiles, and the CPU time of each process.

A phase returns a `Timing`. A `Meter` that was started before the phase turns it into a `Row`, with
the CPU time per operation and the memory of each process. The kernel counts CPU time in
ticks of 10 ms, so a phase of some seconds is accurate to about one percent.
"""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil
from typing import Final

import psutil

MIB: Final = 1024 * 1024
CALLS_BEYOND_MIN: Final = 10
"""A percentile with fewer calls beyond it mostly shows chance."""


@dataclass(frozen=True)
class Timing:
    """What a phase measured. An operation is one key; a call may have many."""

    operations: int
    seconds: float
    p50_ms: float
    p99_ms: float
    untimed_operations: int = 0
    """Operations before the timed ones, whose CPU time a `Meter` also measures."""
    keys_per_call: int = 1

    @property
    def calls(self) -> int:
        """The number of calls that were timed."""
        return self.operations // self.keys_per_call


@dataclass(frozen=True)
class Row:
    """One line of the table. The lists have one entry for each node."""

    name: str
    operations: int
    per_second: float
    p50_ms: float
    p99_ms: float
    nodes_cpu_us: list[float]
    """CPU time per operation, for each node."""
    client_cpu_us: float
    nodes_rss_mib: list[float]


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the smallest value that is not exceeded by this percentage of values (nearest rank).

    >>> percentile([1, 2, 3, 4], 50), percentile([1, 2, 3, 4], 99)
    (2, 4)
    """
    assert ordered
    assert 0 < percent <= 100
    return ordered[max(0, ceil(len(ordered) * percent / 100) - 1)]


def calls_needed(percent: float) -> int:
    """Return the number of calls from which a percentile may be published.

    >>> calls_needed(50), calls_needed(99), calls_needed(99.9)
    (20, 1000, 10000)
    """
    return round(100 * CALLS_BEYOND_MIN / (100 - percent))


def timing_of(latencies_s: list[float], seconds: float, keys_per_call: int = 1) -> Timing:
    """Make a `Timing` from the duration of each call."""
    ordered = sorted(latencies_s)
    p50_ms, p99_ms = (percentile(ordered, percent) * 1_000 for percent in (50, 99))
    return Timing(
        len(ordered) * keys_per_call, seconds, p50_ms, p99_ms, keys_per_call=keys_per_call
    )


def cpu_s(*pids: int) -> float:
    """Return the CPU time of processes so far, with that of their children which have ended."""
    return sum(sum(psutil.Process(pid).cpu_times()[:4]) for pid in pids)


class Meter:
    """Measures CPU time from its creation on, for the nodes and for this process.

    The time of this process includes its children that have ended, such as wrk.
    """

    def __init__(self, node_pids: list[int]) -> None:
        self._nodes = [psutil.Process(pid) for pid in node_pids]
        self._before_s = self._cpu_s()

    def row(self, name: str, timing: Timing) -> Row:
        """Return the table's row for the phase that has just ended."""
        used_us = [
            (after_s - before_s) * 1e6 / (timing.operations + timing.untimed_operations)
            for before_s, after_s in zip(self._before_s, self._cpu_s(), strict=True)
        ]
        return Row(
            name,
            timing.operations,
            timing.operations / timing.seconds,
            timing.p50_ms,
            timing.p99_ms,
            nodes_cpu_us=used_us[:-1],
            client_cpu_us=used_us[-1],
            nodes_rss_mib=[node.memory_info().rss / MIB for node in self._nodes],
        )

    def _cpu_s(self) -> list[float]:
        """Return the CPU time of each node, and last that of the client."""
        return [*(cpu_s(node.pid) for node in self._nodes), cpu_s(os.getpid())]


HEADINGS: Final = ["PHASE", "OPERATIONS", "PER SECOND", "P50 MS", "P99 MS"]


def table(rows: list[Row]) -> str:
    """Format the rows as a text table."""
    assert rows
    names = [f"N{number}" for number in range(1, len(rows[0].nodes_cpu_us) + 1)]
    heading = [*HEADINGS, *(f"{name} US" for name in names), "CLIENT US"]
    lines = [[*heading, *(f"{name} MIB" for name in names)]]
    for row in rows:
        cpu = [*row.nodes_cpu_us, row.client_cpu_us]
        lines.append(
            [row.name, f"{row.operations:,}", f"{row.per_second:,.0f}"]
            + [f"{ms:.2f}" for ms in (row.p50_ms, row.p99_ms)]
            + [f"{us:,.0f}" if us >= 100 else f"{us:.1f}" for us in cpu]
            + [f"{mib:.0f}" for mib in row.nodes_rss_mib]
        )
    return columns(lines)


def columns(lines: list[list[str]]) -> str:
    """Align columns: the first one to the left, the others to the right."""
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join([line[0].ljust(widths[0]), *map(str.rjust, line[1:], widths[1:])])
        for line in lines
    )
