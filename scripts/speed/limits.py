"""Compare each operation with the limit that the machine sets.

An operation cannot be faster than what it waits for: round trips over loopback, fsyncs, and bytes
written to the disk. This module adds up the least that our design needs, at the raw speed of the
same machine in the same run, and puts the measured time beside it. CPU time is not part of
the limit, because it is what we can save; `speed.stages` shows where it goes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

from scripts.common.figures import MIB, columns

if TYPE_CHECKING:
    from collections.abc import Mapping

    from scripts.common.figures import Timing
    from scripts.common.machine import Machine
    from scripts.speed.events import EventResult

COPIES: Final = 3
RECORD_BYTES: Final = 150
"""A key and a value of 100 bytes with their headers (`cluster.records`)."""


@dataclass(frozen=True)
class Need:
    """The least that one call has to wait for."""

    fsyncs: int = 0
    round_trips: int = 0
    disk_bytes: int = 0

    def milliseconds(self, machine: Machine) -> float:
        """Return the time that this takes at the raw speed of the machine (medians)."""
        return (
            self.fsyncs * machine.fsync.p50_ms
            + self.round_trips * machine.round_trip.p50_ms
            + 1e3 * self.disk_bytes / (machine.disk_mib_per_s * MIB)
        )

    def __str__(self) -> str:
        """Describe it in words."""
        parts = []
        if self.fsyncs:
            parts.append(f"{self.fsyncs} fsync")
        if self.round_trips:
            parts.append(f"{self.round_trips} round trips")
        if self.disk_bytes:
            parts.append(f"{self.disk_bytes / MIB:,.1f} MiB to the disk")
        return " + ".join(parts)


WRITE: Final = Need(fsyncs=1, round_trips=2)
"""One round trip from the client to the primary, and one to a replica. Both sync at the same
time."""
READ: Final = Need(round_trips=2)
"""In the second round trip, the primary confirms that it still leads the slot."""
OF_PHASES: Final = {
    "put": WRITE,
    "get": READ,
    "put_many-100": WRITE,
    "get_many-100": READ,
    "http-put-alone": Need(fsyncs=1, round_trips=3),  # one more round trip, to the primary
    "http-get-alone": Need(round_trips=3),
}


def of_event(name: str, result: EventResult) -> Need:
    """Return the least that a whole event has to wait for."""
    if name == "load":
        return Need(fsyncs=1, round_trips=2, disk_bytes=COPIES * RECORD_BYTES * result.operations)
    if name == "takeover":  # all slots get their promises at once, then the read follows
        return Need(fsyncs=1, round_trips=3)
    assert name == "join"
    return Need(fsyncs=1, round_trips=2, disk_bytes=result.copied_bytes)


def table(machine: Machine, phases: Mapping[str, Timing], events: Mapping[str, EventResult]) -> str:
    """Format the comparison: the median call of each phase, and the whole time of each event."""
    lines = [["OPERATION", "NEEDS AT LEAST", "LIMIT MS", "TOOK MS", "TIMES THE LIMIT"]]
    measured = [
        (name, need, phases[name].p50_ms) for name, need in OF_PHASES.items() if name in phases
    ]
    measured += [(name, of_event(name, one), 1e3 * one.seconds) for name, one in events.items()]
    for name, need, measured_ms in measured:
        limit_ms = need.milliseconds(machine)
        lines.append(
            [
                name,
                str(need),
                f"{limit_ms:,.3f}",
                f"{measured_ms:,.2f}",
                f"{measured_ms / limit_ms:,.1f}",
            ]
        )
    return columns(lines)
