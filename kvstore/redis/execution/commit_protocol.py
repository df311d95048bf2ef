"""The commit protocol of a group of commands, as a state machine without I/O.

The protocol is optimistic concurrency control. A group runs in memory on cached records, which
gives a read set and a write set. One atomic batch stores the write set, on condition that every key
of the read set still has the version that the group saw. If a condition fails, nothing was written.
That is a *conflict*: the group reads the keys again, and runs again.

Safety rests on two rules, and on nothing else:

1. A group that writes is done only after the store has accepted its batch.
2. A group that writes nothing is done only if its read set is a snapshot, taken during the group.

Optimism alone lets a fast gateway starve a slow one. So each conflict raises the group's `Mode`:
first it waits for a turn, then it takes the partition's lock (`kvstore.redis.execution.turns`).
Under the lock, conflicts come only from writers that ignore it, or from an expired lease. If they
keep coming, the whole group fails and has written nothing. So every group ends.

A group that uses a hot key expects a conflict, so it takes a turn before its first batch.

A `State` names the step that `Committer` performs next, and an `Event` is the result of that step.
An error of the store, or cancellation, ends the group in any state.
"""

from enum import IntEnum, auto
from typing import Final

SLOW_ATTEMPT_S: Final = 0.25
"""If an attempt longer than this conflicts, the group takes the lock: a turn is too short."""

LOCKED_CONFLICTS_MAX: Final = 3
LOCKED_S_MAX: Final = 30.0
"""A group fails once it has exceeded both limits since it first asked for the lock."""


# The members are integers because those hash in C, and every write looks them up several times.
class State(IntEnum):
    """The next step in committing a group of commands."""

    RUN = auto()
    """Run the commands in memory."""
    FETCH = auto()
    """Read the records that the run did not find in the cache."""
    REFRESH = auto()
    """Read the whole read set again."""
    AWAIT_SCRIPT = auto()
    """Wait for a script that is still running, and keep the lock meanwhile."""
    PREDICT = auto()
    """Predict whether a batch without a turn would conflict: check the group for hot keys."""
    TAKE_TURN = auto()
    """Wait for a turn, and then read the read set again."""
    TAKE_LOCK = auto()
    """Wait for the lock, and then read the read set again."""
    COMMIT = auto()
    """Send the conditional batch, which also releases the turn and the lock."""
    VALIDATE = auto()
    """Ask the store whether the read set is still current."""
    RELEASE = auto()
    """Release the turn and the lock of a group that writes nothing."""
    DONE = auto()
    """The results of the last run are the replies."""
    FAILED = auto()
    """Too many conflicts. Nothing was written."""


class Event(IntEnum):
    """The result of one step in committing a group of Redis commands. It selects the next step.

    When the commands have run in memory, the event says whether they wrote anything, and whether
    the keys that they read (the read set) are *fresh*. Fresh means that a single request fetched
    all those keys during this commit. Keys from the gateway's cache might be out of date.
    """

    OK = auto()
    CONFLICT = auto()
    """Another gateway has changed a key of the read set, or has asked all gateways to wait."""
    HOT_KEY = auto()
    """The group uses a key for which gateways have competed recently."""
    RECORDS_MISSING = auto()
    SCRIPT_PENDING = auto()
    WRITES_FROM_CACHE = auto()
    """The run has a write set, and its read set is not fresh."""
    WRITES_FROM_FRESH = auto()
    """The run has a write set, and its read set is fresh."""
    READS_FROM_CACHE = auto()
    """The run has no write set, and its read set is not fresh."""
    READS_FROM_SLICES = auto()
    """The run has no write set. Its read set is fresh, but not known to be a snapshot."""
    READS_FROM_SNAPSHOT = auto()
    """The run has no write set, and its read set is a fresh snapshot."""


class Mode(IntEnum):
    """How a group of commands avoids write conflicts with other gateways while it commits."""

    OPTIMISTIC = auto()
    """No protection: the group commits without waiting."""
    IN_TURN = auto()
    LOCKED = auto()


TRANSITIONS: Final[dict[State, dict[Event, State]]] = {
    State.RUN: {
        Event.RECORDS_MISSING: State.FETCH,
        Event.READS_FROM_CACHE: State.REFRESH,
        Event.READS_FROM_SLICES: State.VALIDATE,
        Event.READS_FROM_SNAPSHOT: State.RELEASE,
    },
    State.FETCH: {Event.OK: State.RUN},
    State.REFRESH: {Event.OK: State.RUN},
    State.AWAIT_SCRIPT: {Event.OK: State.RUN},
    State.PREDICT: {Event.OK: State.COMMIT, Event.HOT_KEY: State.TAKE_TURN},
    State.TAKE_TURN: {Event.OK: State.RUN},
    State.TAKE_LOCK: {Event.OK: State.RUN},
    State.COMMIT: {Event.OK: State.DONE},
    State.VALIDATE: {Event.OK: State.RELEASE},
    State.RELEASE: {Event.OK: State.DONE},
}
"""The transitions that are the same in every mode."""

AFTER_RUN: Final[dict[Mode, dict[Event, State]]] = {
    Mode.OPTIMISTIC: {
        Event.WRITES_FROM_CACHE: State.PREDICT,
        Event.WRITES_FROM_FRESH: State.PREDICT,
    },
    # A stale cache must not cost a group the turn or the lock that it has waited for.
    Mode.IN_TURN: {
        Event.WRITES_FROM_CACHE: State.REFRESH,
        Event.WRITES_FROM_FRESH: State.COMMIT,
    },
    Mode.LOCKED: {
        Event.WRITES_FROM_CACHE: State.REFRESH,
        Event.WRITES_FROM_FRESH: State.COMMIT,
        Event.SCRIPT_PENDING: State.AWAIT_SCRIPT,
    },
}
"""The transitions out of `State.RUN` that depend on the mode."""

CAN_CONFLICT: Final = frozenset({State.FETCH, State.REFRESH, State.COMMIT, State.VALIDATE})

AFTER_CONFLICT: Final[dict[Mode, State]] = {
    Mode.OPTIMISTIC: State.TAKE_TURN,
    Mode.IN_TURN: State.TAKE_LOCK,
    Mode.LOCKED: State.TAKE_LOCK,
}
"""The transitions out of the states in `CAN_CONFLICT`, unless the attempt was slow."""

MODE_AFTER: Final[dict[State, Mode]] = {
    State.TAKE_TURN: Mode.IN_TURN,
    State.TAKE_LOCK: Mode.LOCKED,
}
"""The steps that change the mode. Each begins a new attempt."""


class CommitProtocol:
    """The state machine that chooses the next step in committing a group of Redis commands.

    Args:
        now: Monotonic time in seconds.
        needs_lock: Whether the first step is to lock the partition against other gateways' writes.
    """

    def __init__(self, now: float, *, needs_lock: bool) -> None:
        self.state = State.TAKE_LOCK if needs_lock else State.RUN
        self.mode = Mode.OPTIMISTIC
        self.has_ended = False
        self.has_conflicted = False
        self.lost_attempt_s = 0.0
        """The duration of the last attempt that ended in a conflict."""
        self._attempt_began = now
        self._first_locked = now
        self._locked_conflicts = 0

    def handle(self, event: Event, now: float) -> None:
        """Move to the next state, given the result (`event`) of the commit step that just ended.

        `now` is the monotonic time in seconds.

        Raises:
            KeyError: the event is impossible in the current `state` and `mode`.
        """
        state = self.state
        if event in TRANSITIONS[state]:
            self.state = TRANSITIONS[state][event]
        elif state is State.RUN:
            self.state = AFTER_RUN[self.mode][event]
        elif event is Event.CONFLICT and state in CAN_CONFLICT:
            self.state = self._after_conflict(now)
        else:
            raise KeyError(event)

        self.has_ended = self.state not in TRANSITIONS
        if state in MODE_AFTER:
            if self.mode is not Mode.LOCKED:
                self._first_locked = now
            self.mode = MODE_AFTER[state]
            self._attempt_began = now

    def _after_conflict(self, now: float) -> State:
        self.has_conflicted = True
        self.lost_attempt_s = now - self._attempt_began
        if self.mode is Mode.LOCKED:
            self._locked_conflicts += 1
            is_overdue = now - self._first_locked > LOCKED_S_MAX
            if is_overdue and self._locked_conflicts > LOCKED_CONFLICTS_MAX:
                return State.FAILED
        if self.lost_attempt_s > SLOW_ATTEMPT_S:
            return State.TAKE_LOCK
        return AFTER_CONFLICT[self.mode]
