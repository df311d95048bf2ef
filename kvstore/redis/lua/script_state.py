"""The state of one call of a script. This module does no I/O: `scripting.Script` does that.

A *run* executes the script once in a Lua process. It has no side effects: it only computes an
outcome from its inputs. So a call may take any number of runs, of which the last one counts::

    READY --START--> RUNNING --FINISH--> FINISHED --INVALIDATE--> READY
                        |                   ^
                     DETACH--> BACKGROUND --'

    RUNNING or BACKGROUND --DISCARD--> READY          RUNNING or BACKGROUND --FAIL--> FAILED

A run is *speculative* if its inputs may be wrong: the script was told that a record does not exist
because the gateway had not loaded it. With wrong inputs a correct script may loop for ever, so a
speculative run is never a reason to fail. Keys that a run requests in the background are from a
later snapshot than its job, so such a run is repeated too, but only a few times.

Invariants: the call holds a process exactly while it is RUNNING or in the BACKGROUND. An outcome is
used only in a transaction that would give the script the same inputs. The end of a process fails
the call only if the process had begun the run, and the run was not speculative.
"""

from enum import Enum, auto
from typing import Final

from kvstore.redis.errors import RedisError
from kvstore.redis.lua.jobs import Needs, Outcome, State

INCOMPLETE_RUNS_MAX: Final = 3
"""After this many runs that missed records, the next run waits while the gateway loads them."""

MIXED_RUNS_MAX: Final = 3
"""The call fails when this many runs with keys from several snapshots have lost their process.
A script that names another key in each run, for example by the time, has no other kind of run."""


class Phase(Enum):
    """The phase of one EVAL call, which can run its Lua script several times."""

    READY = auto()
    """The call needs a run, for which it may have to wait for records or for a process."""
    RUNNING = auto()
    """The gateway blocks while it waits for the run."""
    BACKGROUND = auto()
    """The run has left its transaction, and a task answers its requests."""
    FINISHED = auto()
    """There is an outcome. Each attempt of the transaction validates it again."""
    FAILED = auto()
    """There is an error, which every further attempt of the transaction gets too."""


class Event(Enum):
    """An event that changes the phase of a script call."""

    START = auto()
    DETACH = auto()
    FINISH = auto()
    DISCARD = auto()
    FAIL = auto()
    INVALIDATE = auto()


_ENDS_OF_A_RUN: Final = {
    Event.FINISH: Phase.FINISHED,
    Event.DISCARD: Phase.READY,
    Event.FAIL: Phase.FAILED,
}

TRANSITIONS: Final[dict[Phase, dict[Event, Phase]]] = {
    Phase.READY: {Event.START: Phase.RUNNING},
    Phase.RUNNING: {Event.DETACH: Phase.BACKGROUND, **_ENDS_OF_A_RUN},
    Phase.BACKGROUND: _ENDS_OF_A_RUN,
    Phase.FINISHED: {Event.INVALIDATE: Phase.READY},
    Phase.FAILED: {},
}


class ScriptState:
    """The state machine of one EVAL call, which can run its Lua script several times.

    It tracks the call's phase, and the data that the runs have read.
    """

    outcome: Outcome
    """Valid in the phase FINISHED."""
    error: RedisError
    """Valid in the phase FAILED."""

    def __init__(self) -> None:
        self.phase = Phase.READY
        self.needs: Final = Needs.nothing()
        """The records that any run has requested. The next run gets them with its job."""
        self.inputs = State.empty()
        """The records that the latest run has received."""
        self.missed = Needs.nothing()
        """The records that the latest run has requested, but not received."""
        self.is_speculative = False
        self.has_conflict = False
        """Whether the latest run was discarded because another writer had replaced its pages."""
        self._waits = False
        """Whether the gateway loads the records that the latest run requests."""
        self._mixes_snapshots = False
        self._incomplete_runs = 0
        self._lost_mixed_runs = 0

    def _apply(self, event: Event) -> None:
        """Move to the next phase. An event that `TRANSITIONS` does not allow is a bug."""
        self.phase = TRANSITIONS[self.phase][event]

    def start(self, inputs: State, *, is_speculative: bool) -> bool:
        """Record that a run of the Lua script starts.

        Args:
            inputs: The data that the script gets at its start.
            is_speculative: Whether `inputs` might be wrong, because an earlier command of the same
                transaction had a cache miss.

        Returns:
            Whether this run should pause at a cache miss while the gateway loads the data. This is
            True once `INCOMPLETE_RUNS_MAX` earlier runs had cache misses, unless `is_speculative`.
            With False, the script continues as if the uncached data did not exist.
        """
        self._apply(Event.START)
        self.inputs = inputs
        self.is_speculative = is_speculative
        self.needs.pages.intersection_update(inputs.pages)
        self.missed = Needs.nothing()
        self._mixes_snapshots = False
        self._waits = self._incomplete_runs >= INCOMPLETE_RUNS_MAX and not is_speculative
        if self._waits:
            self._incomplete_runs = 0
        return self._waits

    def detach(self) -> None:
        """Record that the script's run continues in the background, outside of the transaction."""
        self._apply(Event.DETACH)

    def record_request(self, needs: Needs, found: State) -> None:
        """Record the data that the running Lua script requested (`needs`) and received (`found`).

        `found` lacks any records that the gateway has not loaded from the cluster. The script then
        continues as if they did not exist, and the run is marked as speculative. The gateway loads
        those records afterwards, and runs the script again if the assumption was wrong.
        """
        self.needs.add(needs)
        self.inputs.add(found)
        missed = needs.without(found)
        if any(missed):
            if not any(self.missed):
                self._incomplete_runs += 1
            self.missed.add(missed)
            self.is_speculative = True
        if self.phase is Phase.BACKGROUND and needs.names:
            self._mixes_snapshots = True  # these keys are from a later snapshot than the job

    def record_guess(self, names: set[bytes]) -> None:
        """Record that the Lua script assumes that the Redis keys `names` do not exist.

        The script has not asked the gateway for these keys, so the assumption is validated later.
        """
        self.needs.names.update(names)
        self.missed.names.update(names)

    def finish(self, outcome: Outcome) -> None:
        """Handle the end of a Lua script's run: keep its `outcome`, or discard the run.

        The script might have asked for data that the gateway had not loaded. If that data includes
        part of a collection or a listing of keys, the run is discarded, and the script runs again.

        Otherwise the outcome is kept. The script has treated any keys that were not loaded as
        absent, and that assumption is validated before the commit.
        """
        if self.missed.pages or self.missed.prefixes:
            self.discard()
        else:
            self._apply(Event.FINISH)
            self.outcome = outcome

    def lose_process(self, error: RedisError | None) -> None:
        """Handle the death of the Lua process: either run the script again, or fail the EVAL call.

        Wrong inputs can make a correct script loop until its process is killed. So the script runs
        again if it might not be at fault:

        - The script had not begun.
        - The run was speculative: to avoid waiting, the script treated records that the gateway had
          not loaded as absent.
        - The script read keys from different snapshots. This case is limited: when it has occurred
          `MIXED_RUNS_MAX` times, the call fails.

        Args:
            error: The error with which to fail the call. None means that the script had not begun.
        """
        if error is None or self.is_speculative:
            self.discard()
            return
        if self._mixes_snapshots:
            self._lost_mixed_runs += 1
        if self._mixes_snapshots and self._lost_mixed_runs < MIXED_RUNS_MAX:
            self.discard()
        else:
            self.fail(error)

    def discard(self) -> None:
        """End the script's current run without a result, so that the script runs again."""
        self._apply(Event.DISCARD)
        self.has_conflict = self._waits and bool(self.missed.pages)

    def fail(self, error: RedisError) -> None:
        """End the current run with an error, which fails the script call without a retry."""
        self._apply(Event.FAIL)
        self.error = error

    def invalidate(self) -> None:
        """Drop the outcome, so that the script runs again."""
        self._apply(Event.INVALIDATE)

    def restart(self) -> None:
        """Prepare to run the Lua script again, because another writer changed data that it read.

        No run may be in progress: the previous run must have finished, or have been discarded
        because of this conflict.
        """
        if self.has_conflict:
            self.has_conflict = False
            self._incomplete_runs = INCOMPLETE_RUNS_MAX  # the next run needs loading again
        else:
            self.invalidate()

    def is_valid_for(self, current: State) -> bool:
        """Return whether the data in `current` matches what the Lua script read in its last run."""
        old = self.inputs
        return current._replace(heads={}) == old._replace(heads={}) and all(
            head == old.heads.get(name) for name, head in current.heads.items()
        )

    def record_use(self) -> None:
        """Record that a transaction has used the Lua script's result."""
        # The script might run again if the transaction has a conflict. The cache misses of the runs
        # so far should then no longer count towards `INCOMPLETE_RUNS_MAX`.
        self._incomplete_runs = 0
