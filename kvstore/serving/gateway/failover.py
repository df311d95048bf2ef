"""The state machine of a request, which decides if a replica or the request caused a failure.

`exchange` does the I/O.

::

    ROUTING ──> ASKING ──> ANSWERED, or REFUSED with the engine's 4xx
       ^          │ │
       └──────────┘ └────> INTERRUPTED ──> CONTINUING ──> ANSWERED
     failed before          failed after       └────────> ABANDONED
     the first token        the first token

A request that is cancelled or gets no replica stays in the state that it has reached.

A replica that is unavailable leaves the rotation at once. Any other failure may have been caused by
the request, so its replica is only a *suspect* until the request ends:

==================================  ===============================================================
another replica answered            the suspects leave the rotation
an engine refused the request       the request is to blame
two replicas failed                 the request is to blame
one replica failed, no second try   it leaves the rotation after a timeout, or if it has broken
                                    several streams in a row
==================================  ===============================================================
"""

from enum import Enum, auto
from typing import Final

from kvstore.serving.gateway.replicas import KnownReplica
from kvstore.serving.gateway.replies import Failure

ENGINE_FAILURES_MAX: Final = 2
"""Number of engine failures after which a request is not retried: it might crash every engine."""


class State(Enum):
    """The states of a client's request while the gateway tries to get a model replica's answer."""

    ROUTING = auto()
    """No replica has the request, and the client has received nothing."""
    ASKING = auto()
    INTERRUPTED = auto()
    """The client has received a part of the answer, and its replica has failed."""
    CONTINUING = auto()
    ANSWERED = auto()
    REFUSED = auto()
    ABANDONED = auto()
    """A second replica failed to complete the interrupted answer. No third one is tried."""


TRANSITIONS: Final = {
    State.ROUTING: {State.ASKING},
    State.ASKING: {State.ROUTING, State.INTERRUPTED, State.ANSWERED, State.REFUSED},
    State.INTERRUPTED: {State.CONTINUING},
    State.CONTINUING: {State.ANSWERED, State.ABANDONED},
    State.ANSWERED: set(),
    State.REFUSED: set(),
    State.ABANDONED: set(),
}


class Failover:
    """Tracks a request's attempts, to decide on retries and on which replicas are at fault.

    Attributes:
        state: The state of the request.
        engine_failures: The number of failed attempts, except those at an unavailable replica. The
            request itself might have caused these failures, for example by crashing the inference
            engine, so this number limits its retries.
    """

    def __init__(self) -> None:
        self.state = State.ROUTING
        self.engine_failures = 0
        self._suspects: dict[KnownReplica, Failure] = {}

    @property
    def may_retry(self) -> bool:
        """Whether the request may be sent to a replica from the beginning.

        This is true before the first attempt. It is true again after an attempt that failed before
        any output, unless `ENGINE_FAILURES_MAX` engines have failed on this request.
        """
        return self.state is State.ROUTING and self.engine_failures < ENGINE_FAILURES_MAX

    def on_attempt(self) -> None:
        """Record that the request is being sent to a replica."""
        self._enter(State.CONTINUING if self.state is State.INTERRUPTED else State.ASKING)

    def on_answer(self, replica: KnownReplica) -> None:
        """Record that a replica has answered the request completely, and mark it as healthy."""
        self._enter(State.ANSWERED)
        self._suspects.pop(replica, None)
        replica.note_success()

    def on_refusal(self) -> None:
        """Record that an engine has rejected the request."""
        self._enter(State.ABANDONED if self.state is State.CONTINUING else State.REFUSED)

    def on_failure(self, replica: KnownReplica, kind: Failure, *, has_sent: bool) -> None:
        """Record that a replica has failed to answer the request.

        ``has_sent`` says whether a part of the response had already been sent to the client.
        """
        if self.state is State.CONTINUING:
            self._enter(State.ABANDONED)
        else:
            self._enter(State.INTERRUPTED if has_sent else State.ROUTING)
        if kind is Failure.UNAVAILABLE:
            replica.note_failure()
        else:
            self._suspects[replica] = kind
            self.engine_failures += 1

    def assign_blame(self) -> None:
        """Penalize the model replicas that failed this request, unless the request was at fault.

        Call this once when the request ends, whatever its outcome.

        If another replica answered, the failed replicas are taken out of rotation. If none
        answered, the request itself might be the cause. A replica is then penalized only if it was
        the only one to fail, with a timeout or in the middle of its answer.

        Unavailable replicas are ignored, because `on_failure` has already penalized them.
        """
        # An unanswered request is at fault if several replicas failed, or an engine rejected it.
        # The state is not REFUSED if an engine only declined to continue a half-sent answer.
        is_undecided = len(self._suspects) == 1 and self.state is not State.REFUSED
        was_interrupted = self.state in (State.INTERRUPTED, State.CONTINUING, State.ABANDONED)
        for replica, kind in self._suspects.items():
            if self.state is State.ANSWERED or (is_undecided and kind is Failure.TIMEOUT):
                replica.note_failure()
            elif is_undecided and was_interrupted:
                replica.note_interruption()

    def _enter(self, state: State) -> None:
        assert state in TRANSITIONS[self.state], (self.state, state)
        self.state = state
