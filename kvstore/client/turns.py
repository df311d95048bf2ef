"""The client's side of a turn: a short reservation of a contended key at its primary.

A caller asks for a turn with a read (`cluster.operations.Get`), and its write of the key ends the
turn. A caller that writes nothing sends a *release*, which is a batch of one condition. After the
caller's deadline, the turn expires within a second (`node.routing.update_turns`).

The read and the release share an operation id, whose client id belongs to this turn alone. So a
late release never ends the turn of another task or thread of the same client.
"""

from contextlib import closing
from typing import Final

from msgspec.structs import replace

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Exchange, Flow, Send
from kvstore.cluster.operations import ABSENT, Absent, Atomic, Check, Found, Get
from kvstore.cluster.records import VERSION_OF_NONE, record_version
from kvstore.wire.protocol import Request

RELEASE_S_MAX: Final = 0.1
"""Timeout of a release. If it fails, the next caller only waits until the turn has expired."""


class Turn:
    """The turn that one update or transaction holds or waits for, if any.

    Args:
        core: The client's sans-I/O core.
        deadline: The deadline of the update or transaction.
    """

    def __init__(self, core: ClientCore, deadline: float) -> None:
        self._core = core
        self._deadline = deadline
        self._id: int | None = None
        self.key: bytes | None = None
        """The key at which this caller may hold a turn, or a place in the queue."""
        self.held: Check | None = None
        """The key with its version when the turn began; None until then."""

    def acquire(self, key: bytes, turn_ms: int, until: float) -> Flow[Outcome]:
        """Wait for a turn at `key`, at most until `until`, and return the outcome of reading it."""
        self.key = key
        self.held = None
        read = Get(key, turn_ms=turn_ms)
        outcome = yield from self._with_id(self._core.execute_one(read, key, until))
        if isinstance(outcome, Found):
            self.held = Check(key, record_version(outcome.record))
        elif isinstance(outcome, Absent):
            self.held = Check(key, ABSENT)
        return outcome

    def release(self) -> Flow[None]:
        """Give up the turn, or the place in the queue. Do nothing if there is neither."""
        now = self._core.now()
        if self.key is not None and now < self._deadline:
            release = Atomic([self.held or Check(self.key, VERSION_OF_NONE)])
            until = min(self._deadline, now + RELEASE_S_MAX)
            yield from self._with_id(self._core.execute_one(release, self.key, until))
        self.note_end()

    def note_end(self) -> None:
        """Record that the turn is over, as it is after a write of its key."""
        self.key = None
        self.held = None
        self._id = None

    def _with_id(self, flow: Flow[Outcome]) -> Flow[Outcome]:
        """Run `flow`, and send its requests under this turn's operation id."""
        with closing(flow):
            try:
                step = next(flow)
                while True:
                    if isinstance(step, Exchange):
                        step = replace(step, sends=[*map(self._send_with_id, step.sends)])
                    step = flow.send((yield step))
            except StopIteration as stop:
                outcome: Outcome = stop.value
                return outcome

    def _send_with_id(self, send: Send) -> Send:
        if not isinstance(send.frame, Request):
            return send
        if self._id is None:
            self._id = send.frame.number  # the core has drawn it at random
        return replace(send, frame=replace(send.frame, client=self._id, number=self._id))
