"""The state machine of a replica: which revision it starts, and when it may stop an engine.

This module has no I/O and no clock. `Replica` performs the action of the current state, and reports
the outcome to `StateMachine`. A change of the wanted revision and the death of the engine cancel
the action first, so the machine never sees the outcome of an outdated action.

A successful rollout takes this path::

    SERVING -> CHECKING -> DOWNLOADING -> LOCKING -> STARTING -> SERVING

The old engine serves until STARTING; with memory for two models, until the new one is ready.

Invariants:

1. A replica without an engine returns to the revision that it served last, or to one that was
   current earlier (RESTORING). That needs only the copy on its disk, and not the store. A replica
   that follows an alias is the exception: it serves that revision or nothing.
2. With memory for one model, a replica stops a working engine only while it holds the rollout lock.
   It keeps the lock until it serves again, or has failed to restore a revision.
3. A rollout stops at its first failure. The replica that has failed says so in its record, and the
   others keep their engines (HALTED). The rollout continues when the revision is promoted again,
   when a retry of that replica succeeds, or when that replica ends.

A revision that fails and has never run anywhere is also *refused* (`kvstore.models.aio.trials`).
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from kvstore.common.backoff import backoff_s
from kvstore.models.aio.trials import CANARY, Trial
from kvstore.models.index import Index
from kvstore.serving.records import EXTERNAL, ReplicaRecord

PAUSE_S: Final = 1.0
"""Initial backoff in seconds after a failure. It doubles with each further failure."""

PAUSE_S_MAX: Final = 60.0

DISRUPTIVE_RETRY_S: Final = 300.0
"""Initial backoff in seconds before a retry that has to stop a working engine.

It doubles with each failure.
"""

DISRUPTIVE_RETRY_S_MAX: Final = 86_400.0


class State(Enum):
    """The states of a replica."""

    BOOTING = auto()
    """The model's index has not been read yet."""
    IDLE = auto()
    """No revision is wanted."""
    CHECKING = auto()
    """Asking the store whether the wanted revision may replace the running engine."""
    DOWNLOADING = auto()
    LOCKING = auto()
    """Waiting for the rollout lock, if that is needed, and then checking again."""
    STARTING = auto()
    """Starting and testing an engine with the wanted revision."""
    SERVING = auto()
    """The engine has the wanted revision."""
    RESTORING = auto()
    """Starting an engine with another revision, because the wanted one is not available."""
    HALTED = auto()
    """The rollout has stopped at a failure, here or on another replica."""
    PAUSED = auto()
    """Waiting before the next attempt."""
    ENDED = auto()


class Event(Enum):
    """The events that change the state of a replica."""

    # These come from outside, and cancel the current action.
    REVISION_WANTED = auto()
    NOTHING_WANTED = auto()
    ENGINE_DIED = auto()
    FALLBACK_ENGINE_DIED = auto()
    """The engine had another revision than the wanted one, and may be restarted with it."""
    SHUT_DOWN = auto()

    # These are the outcomes of actions.
    DONE = auto()
    ALREADY_SERVED = auto()
    BLOCKED = auto()
    """The running engine stays, because the wanted revision has failed to start somewhere."""
    FALLBACK_NEEDED = auto()
    """There is no engine, and the wanted revision has failed or is slow to download."""
    FAILED = auto()


_FROM_ANY_STATE: Final = {
    Event.REVISION_WANTED: State.CHECKING,
    Event.NOTHING_WANTED: State.IDLE,
    Event.ENGINE_DIED: State.CHECKING,
    Event.FALLBACK_ENGINE_DIED: State.RESTORING,
    Event.SHUT_DOWN: State.ENDED,
}

TRANSITIONS: Final[Mapping[State, Mapping[Event, State]]] = {
    State.BOOTING: _FROM_ANY_STATE,
    State.IDLE: _FROM_ANY_STATE,
    State.CHECKING: {
        **_FROM_ANY_STATE,
        Event.ALREADY_SERVED: State.SERVING,
        Event.DONE: State.DOWNLOADING,
        Event.BLOCKED: State.HALTED,
        Event.FAILED: State.PAUSED,
    },
    State.DOWNLOADING: {
        **_FROM_ANY_STATE,
        Event.DONE: State.LOCKING,
        Event.FALLBACK_NEEDED: State.RESTORING,
        Event.FAILED: State.PAUSED,
    },
    # From here on the new revision is on disk, and starts as quickly as the old one would.
    # Restoring the old one first would let an engine that keeps crashing block its own fix.
    State.LOCKING: {
        **_FROM_ANY_STATE,
        Event.FALLBACK_ENGINE_DIED: State.CHECKING,
        Event.DONE: State.STARTING,
        Event.BLOCKED: State.HALTED,
        Event.FAILED: State.PAUSED,
    },
    State.STARTING: {
        **_FROM_ANY_STATE,
        Event.FALLBACK_ENGINE_DIED: State.CHECKING,
        Event.DONE: State.SERVING,
        Event.BLOCKED: State.HALTED,
        Event.FALLBACK_NEEDED: State.RESTORING,
        Event.FAILED: State.PAUSED,
    },
    State.SERVING: _FROM_ANY_STATE,
    State.RESTORING: {**_FROM_ANY_STATE, Event.DONE: State.CHECKING, Event.FAILED: State.PAUSED},
    State.HALTED: {**_FROM_ANY_STATE, Event.DONE: State.CHECKING},
    State.PAUSED: {**_FROM_ANY_STATE, Event.DONE: State.CHECKING},
    State.ENDED: {},
}


@dataclass(kw_only=True)
class StartFailure:
    """Details of this replica's failures to start the model revision that it should serve.

    Attributes:
        error: What went wrong the last time.
        count: How often the start has failed in a row.
        retry_at: When the backoff after the last failure ends, in seconds on the monotonic clock.
            It applies only while the replica is serving another revision.
        is_noted: Whether the failure was recorded in the store. Promoting the revision again
            deletes that record. The replica then discards this object and retries.
        has_cost_an_engine: Whether the replica stopped a working inference engine to free memory
            for one of the failed attempts.
    """

    error: str
    count: int
    retry_at: float
    is_noted: bool
    has_cost_an_engine: bool


class StateMachine:
    """Decides which model revision a replica starts, and when. Revision number 0 means none.

    Args:
        alias: The replica serves the revision with this alias; empty for the current revision.
        room: How many inference engines fit into this host's memory at once: 1 or 2. With 1, the
            old engine must stop before an engine with another revision starts.
        is_external: Whether somebody else starts the engine. The replica then does not know which
            revision the engine has, and uses the placeholder `EXTERNAL`.

    Attributes:
        wanted: The revision that the replica should serve.
        served: The revision of the running engine.
        last_served: The revision to fall back to. It is remembered after the engine stops, and
            across restarts of the replica.
        downloading: The revision that is being downloaded, or is downloaded but not yet served. The
            replica drops its downloads of other revisions.
        reason: Why the replica does not serve the wanted revision.
        failures: A count of the failures to serve the wanted revision. The command `promote --wait`
            reports an error when it rises.
        pause_s: Seconds to stay in the state PAUSED before the next attempt.
    """

    def __init__(self, *, alias: str, room: int, is_external: bool) -> None:
        self.alias: Final = alias
        self.room: Final = room
        self.is_external: Final = is_external
        self.state = State.CHECKING if is_external else State.BOOTING
        self.wanted = EXTERNAL if is_external else 0
        self.served = 0
        self.last_served = 0
        self.downloading = 0
        self.reason = ""
        self.failures = 0
        self.pause_s = PAUSE_S
        self.start_failure: StartFailure | None = None
        self._failures_in_a_row = 0
        self._has_stopped_an_engine = False
        self._report_again_at = 0.0

    @property
    def may_fall_back(self) -> bool:
        """Whether this replica is allowed to serve an earlier revision if the new one cannot start.

        False in two cases:

        - The replica follows an alias, such as "canary". It must serve the revision that has this
          alias, or nothing.
        - Somebody else starts the inference engine, so the replica cannot choose the revision.
        """
        return not self.alias and not self.is_external

    @property
    def has_other_revision(self) -> bool:
        """Whether this replica last served a model revision other than the one it should serve now.

        If so, it has that earlier revision to fall back to.
        """
        return self.last_served not in (0, self.wanted)

    @property
    def has_failed(self) -> bool:
        """Whether this replica has failed to load the model revision that it should serve.

        Only failures since that revision was last promoted or successfully started count.
        """
        return self._failures_in_a_row > 0

    @property
    def needs_lock(self) -> bool:
        """Whether this replica needs the rollout lock to switch to another model revision.

        It does if it must stop its running inference engine first, because there is no memory for
        two. The lock lets only one replica at a time interrupt its service.
        """
        return self.room == 1 and bool(self.served)

    @property
    def keeps_lock(self) -> bool:
        """Whether this replica, if it holds the rollout lock, must keep it in the current state.

        The lock lets only one replica at a time stop its inference engine to switch revisions.
        """
        if self.state in (State.CHECKING, State.DOWNLOADING):
            return not self.served
        return self.state in (State.LOCKING, State.STARTING, State.RESTORING)

    @property
    def halts_rollout(self) -> bool:
        """Whether the other replicas must keep their old revision, because the new one failed here.

        A broken host must not block a rollout. So the failure counts only if this host has proved
        that it can run a model: it is serving another revision, or was until it tried the new one.
        """
        # A replica that is not allowed to serve an old revision never halts a rollout.
        if self.start_failure is None or not self.may_fall_back:
            return False
        return self.start_failure.has_cost_an_engine or bool(self.served)

    def is_affected_by(self, index: Index) -> bool:
        """Return whether ``index``, the model's registry entry, changes which revision to serve.

        Also return True if there is still no revision to serve, but now for a different reason.
        """
        wanted, reason = self._wanted_by(index)
        return wanted != self.wanted or (not wanted and reason != self.reason)

    def on_index(self, index: Index) -> None:
        """Update which revision to serve from ``index``, the model's new registry entry."""
        if not self.is_affected_by(index):
            return
        self.wanted, self.reason = self._wanted_by(index)
        self.downloading = 0
        self.forget_failures()
        if not self.wanted:
            self.last_served = 0
        self._fire(Event.REVISION_WANTED if self.wanted else Event.NOTHING_WANTED)

    def forget_failures(self) -> None:
        """Reset the failure count and backoff of the revision that this replica should serve.

        Call this when that revision was promoted, or has started successfully.
        """
        self.start_failure = None
        self._failures_in_a_row = 0
        self._report_again_at = 0.0
        self.pause_s = PAUSE_S

    def on_engine_started(self, revision: int) -> None:
        """Record that a new inference engine has begun to serve the model revision ``revision``.

        Call this while the replica is in the state STARTING or RESTORING.
        """
        self.served = revision
        self._has_stopped_an_engine = False
        if self.may_fall_back:
            self.last_served = revision
        self._fire(Event.DONE)

    def on_engine_stopped(self) -> None:
        """Record that the replica has stopped its engine on purpose."""
        self.served = 0
        if self.state is State.STARTING:
            self._has_stopped_an_engine = True

    def on_engine_died(self) -> None:
        """Record that the engine has ended by itself, or hangs."""
        is_fallback = self.may_fall_back and self.served != self.wanted
        self.served = 0
        if self.wanted:
            self._fire(Event.FALLBACK_ENGINE_DIED if is_fallback else Event.ENGINE_DIED)

    def on_already_served(self) -> None:
        """Record that the running inference engine already has the revision that should be served.

        This happens after a rollback, for example.
        """
        if self.may_fall_back:
            self.last_served = self.served
        self._fire(Event.ALREADY_SERVED)

    def on_checked(self, trial: Trial, peers: Mapping[str, ReplicaRecord], now: float) -> None:
        """Continue or halt the switch to a new model revision, depending on its past failures.

        Call this in the state CHECKING or LOCKING, after reading ``trial`` and ``peers`` from the
        store. If a failure here or on another replica blocks the switch, the state becomes HALTED.
        Otherwise it advances to the next step: DOWNLOADING or STARTING.

        Args:
            trial: What the store has recorded about failures to start the new revision.
            peers: The status of the other replicas in this rollout, by name. It shows whether they
                are serving, and whether one of them has halted the rollout.
            now: The monotonic time in seconds, to tell whether the retry backoff has ended.
        """
        if self.start_failure and self.start_failure.is_noted and not trial.has_failure_note:
            self.forget_failures()
        if trial.refusal:
            self._halt_at_failure(f"refused: {trial.refusal}", now)
        elif self.start_failure and not self._may_retry(self.start_failure, peers, now):
            self._halt_at_failure(f"failed: {self.start_failure.error}", now)
        elif not self.start_failure and (peer := self._halting_peer(peers)):
            self.reason = f"waiting: the rollout has stopped at a failure on {peer}"
            self._fire(Event.BLOCKED)
        else:
            self._fire(Event.DONE)

    def on_done(self) -> None:
        """Record that the action of the current state, such as a download, has completed."""
        self._fire(Event.DONE)

    def on_slow_download(self) -> None:
        """Record that a download is taking too long while this replica serves no model.

        The replica then tries to start an earlier revision as a fallback.
        """
        self._fire(Event.FALLBACK_NEEDED)

    def on_error(self, error: str, *, is_outage: bool) -> None:
        """Record a failure to check or download a revision, or to get the rollout lock.

        Args:
            error: What went wrong.
            is_outage: The store did not answer, which says nothing about the revision.
        """
        self._count_failure(f"failed: {error}", is_reported=not is_outage)
        needs_fallback = self.may_fall_back and not self.served
        if is_outage and not self.has_other_revision:
            needs_fallback = False  # no other revision could be downloaded either
        self._fire(Event.FALLBACK_NEEDED if needs_fallback else Event.FAILED)

    def on_start_failed(self, error: str, trial: Trial | None, now: float) -> None:
        """Record that the new revision's inference engine did not start, or failed its tests.

        Args:
            error: What went wrong.
            trial: The revision's start failures as recorded in the store, including this failure.
                None if this failure could not be recorded there.
            now: The time in seconds.
        """
        is_refused = trial is not None and bool(trial.refusal)
        self._count_failure(f"{'refused' if is_refused else 'failed'}: {error}", is_reported=True)
        before = self.start_failure
        count = before.count + 1 if before else 1
        retry_s = self.pause_s
        if self.room == 1:
            retry_s = backoff_s(count - 1, DISRUPTIVE_RETRY_S, DISRUPTIVE_RETRY_S_MAX)
        had_cost_an_engine = before is not None and before.has_cost_an_engine
        self.start_failure = StartFailure(
            error=error,
            count=count,
            retry_at=now + retry_s,
            is_noted=trial is not None,
            has_cost_an_engine=had_cost_an_engine or self._has_stopped_an_engine,
        )
        # After a crash or a reboot the cause is often brief, such as memory that is not yet free.
        deserves_second_try = count == 1 and not is_refused and not self.has_other_revision
        if self.served:
            self._fire(Event.BLOCKED)
        elif self.may_fall_back and not deserves_second_try:
            self._fire(Event.FALLBACK_NEEDED)
        else:
            self._fire(Event.FAILED)

    def on_restore_failed(self) -> None:
        """Record that this replica could not start any earlier model revision as a fallback."""
        self._fire(Event.FAILED)

    def on_shut_down(self) -> None:
        """Record that the process is ending."""
        self.reason = "the replica is shutting down"
        self._fire(Event.SHUT_DOWN)

    def _fire(self, event: Event) -> None:
        assert event in TRANSITIONS[self.state], f"{event} in {self.state}"
        self.state = TRANSITIONS[self.state][event]
        match self.state:
            case State.DOWNLOADING if not self.is_external:
                self.downloading = self.wanted
                self.reason = "downloading"
            case State.LOCKING if self.needs_lock:
                self.reason = "waiting for the rollout lock"
            case State.STARTING if not self.is_external:
                self.reason = "starting"
            case State.SERVING:
                self.downloading = 0
                self.reason = ""
                self.forget_failures()
            case State.HALTED:
                self.downloading = 0
            case State.IDLE | State.PAUSED:
                self._has_stopped_an_engine = False
            case _:
                pass

    def _wanted_by(self, index: Index) -> tuple[int, str]:
        """Choose the revision to serve from ``index``, the model's registry entry.

        Returns:
            ``(revision number, "")``, or ``(0, reason)`` if there is no revision to serve.
        """
        marked = index.marked(self.alias or None)
        if self.alias == CANARY and marked is not None and marked.number == index.current:
            return 0, "the canary is the current revision"
        if marked is not None:
            return marked.number, ""
        is_lost = not index.last  # a deleted model keeps its index, so the store has lost this one
        is_demoted = bool(index.revisions) and self.alias not in ("", CANARY)
        if self.wanted and (is_lost or is_demoted):
            return self.wanted, ""
        return 0, f"no revision is {self.alias or 'current'}: publish one, and promote it"

    def _may_retry(
        self, failure: StartFailure, peers: Mapping[str, ReplicaRecord], now: float
    ) -> bool:
        """Return whether to retry a model revision that has failed to start on this replica.

        The backoff time must have passed. If the retry would stop this replica's inference engine,
        one of the ``peers`` must also be serving the model.
        """
        others_serve = any(peer.revision for peer in peers.values())
        return now >= failure.retry_at and (others_serve or not self.needs_lock)

    def _halting_peer(self, peers: Mapping[str, ReplicaRecord]) -> str | None:
        """Return the name of another replica whose failure has halted the rollout; None if none."""
        for name, peer in sorted(peers.items()):
            if peer.halts_rollout and peer.wanted == self.wanted:
                return name
        return None

    def _halt_at_failure(self, reason: str, now: float) -> None:
        """Halt the rollout because the new revision failed to start; keep serving the old one."""
        self.reason = reason
        # Count the failure again after each backoff period, so that a `promote --wait` command that
        # starts later also notices it.
        if now >= self._report_again_at:
            self._count_failure(reason, is_reported=True)
            self._report_again_at = now + self.pause_s
        self._fire(Event.BLOCKED)

    def _count_failure(self, reason: str, *, is_reported: bool) -> None:
        self.reason = reason
        self.downloading = 0
        self._failures_in_a_row += 1
        if is_reported:
            self.failures += 1
        if not self.is_external:  # asking an external engine again costs nothing
            self.pause_s = backoff_s(self._failures_in_a_row - 1, PAUSE_S, PAUSE_S_MAX)
