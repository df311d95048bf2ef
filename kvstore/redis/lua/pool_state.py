"""The state of a pool of Lua processes. This module does no I/O: `process.Processes` does that.

Each process is in one `Phase`::

    STARTING --READY--> IDLE --ACQUIRE--> BUSY
                          ^----RELEASE----'     END leads from every phase to ENDED

A process belongs to a script only while it is BUSY. In every other phase it belongs to the pool,
also when it was started because a script asked for one. So a client that disconnects cannot leave
a process behind that nobody will use or end.

Invariants: at most `PROCESSES_MAX` processes are alive, at most one of them is STARTING, and while
a script waits, some process is STARTING or BUSY, so that an event will come.
"""

from enum import Enum, auto
from typing import Final

PROCESSES_MAX: Final = 4


class Phase(Enum):
    """The lifecycle phase of a Lua process."""

    STARTING = auto()
    IDLE = auto()
    """Waiting for a script, as far as the pool knows. The process may have exited meanwhile."""
    BUSY = auto()
    ENDED = auto()


class Event(Enum):
    """An event that changes the phase of a Lua process."""

    READY = auto()
    ACQUIRE = auto()
    RELEASE = auto()
    END = auto()


TRANSITIONS: Final = {
    Phase.STARTING: {Event.READY: Phase.IDLE, Event.END: Phase.ENDED},
    Phase.IDLE: {Event.ACQUIRE: Phase.BUSY, Event.END: Phase.ENDED},
    Phase.BUSY: {Event.RELEASE: Phase.IDLE, Event.END: Phase.ENDED},
    # A closing pool ends a busy process before the script notices and ends it too.
    Phase.ENDED: {Event.END: Phase.ENDED},
}


class PoolState[P]:
    """Tracks the lifecycle phase of each process in a pool of Lua processes."""

    def __init__(self) -> None:
        self.phases: Final[dict[P, Phase]] = {}
        """The processes that have not ended, oldest first."""

    def add(self, process: P) -> None:
        """Record a process that has just been started."""
        assert self.may_start
        self.phases[process] = Phase.STARTING

    def apply(self, process: P, event: Event) -> None:
        """Move a process to its next phase. An event that `TRANSITIONS` does not allow is a bug."""
        phase = TRANSITIONS[self.phases.get(process, Phase.ENDED)][event]
        if phase is Phase.ENDED:
            self.phases.pop(process, None)
        else:
            self.phases[process] = phase

    def first_idle(self) -> P | None:
        """Return the oldest idle process, or None if no process is idle.

        Preferring the oldest keeps its cache warm, and lets the other processes reach their idle
        timeout.
        """
        for process, phase in self.phases.items():
            if phase is Phase.IDLE:
                return process
        return None

    @property
    def may_start(self) -> bool:
        """Whether another process may be started: all are busy, and the pool has room."""
        phases = self.phases.values()
        return len(phases) < PROCESSES_MAX and all(phase is Phase.BUSY for phase in phases)
