"""The node's half of flow control: a quota of operations for each client connection.

A node that lacks CPU time must not start more in one loop iteration than it can answer within an
attempt. Otherwise it carries out every request, but answers none in time. `Admission` cannot
prevent that, because it learns only from requests that have ended.

A *round* lasts until a timer of `ROUND_S` fires, so on an overloaded node it is one iteration.
After each round, the quota is multiplied by `TARGET_S` over the round's duration. A healthy node
has no quota. Requests beyond it are refused, and their client sends fewer
(`kvstore.client.transport.permits`).

Clients that do not back off turn refusals into failed calls. So the quota applies to them only
after a round of `SEVERE_S`, and until then other clients may send as many requests as they do.

There is no I/O and no clock here; `ports.load_shedding` has the timer and sends the refusals.
"""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING, Final

from kvstore.node.routing.admission import OPERATIONS_MAX
from kvstore.wire.protocol import Request

if TYPE_CHECKING:
    from kvstore.wire.protocol import Frame

ROUND_S: Final = 0.05

TARGET_S: Final = 0.15
"""The longest acceptable round. It exceeds the 0.1 s for which a container's CPU limit stops a
process, and three such rounds fit into a first attempt."""

PAUSE_S_MAX: Final = 0.09
"""A single pause, such as a garbage collection, counts for at most this, and so starts no quota."""

SEVERE_S: Final = 0.5
SEVERE_FOR_S: Final = 1.0
"""How long the quota applies to all clients after a round of `SEVERE_S`, or after the last refusal
of a client that does not back off."""

QUOTA_MIN: Final = 2
"""With fewer operations, the system calls for a connection would take most of the time."""

INCREASE_FACTOR: Final = 1.25

DEBT_ROUNDS_MAX: Final = 10
"""A batch may exceed the quota. The excess counts against at most this many further rounds."""

ADVICE_FOR_S: Final = 10.0


class Quota:
    """Decides which requests of client connections a node starts in the current round."""

    def __init__(self) -> None:
        self.operations = inf
        """The quota of each connection."""
        self.refusals_total = 0
        self._refused_at = -inf
        self._used: dict[tuple[object, bool], float] = {}
        """The operations of this round, by connection and by whether they came in batches. So the
        excess of a batch delays no single operation, such as the renewal of a lock."""
        self._exempt_requests: dict[object, int] = {}
        self._debtors: set[object] = set()
        self._began_at = 0.0
        self._checked_at = 0.0
        self._busy_s = 0.0
        self._severe_until = -inf

    def advice(self, now: float) -> list[str]:
        """Return what `kvstore status` says about this node's CPU time."""
        if now - self._refused_at > ADVICE_FOR_S:
            return []
        return ["lacks CPU time, and holds clients back; give it more, or add nodes"]

    def begin_round(self, now: float) -> None:
        """Begin to measure a round. Call `end_round` when its timer fires."""
        self._began_at = now
        self._checked_at = now
        self._busy_s = 0.0

    def split(
        self, connection: object, frames: list[Frame], now: float, *, backs_off: bool
    ) -> tuple[list[Frame], list[Request]]:
        """Return the frames to handle, and the requests to refuse.

        Retries get twice the quota, because they settle unknown outcomes.
        """
        self._measure(now)
        quota = self.operations if self._busy_s < TARGET_S else QUOTA_MIN
        if now >= self._severe_until and not backs_off:
            exempt = self._exempt_requests
            exempt[connection] = exempt.get(connection, 0) + len(frames)
            quota = inf
        if backs_off:
            self._debtors.add(connection)
        admitted: list[Frame] = []
        refused: list[Request] = []
        for frame in frames:
            if type(frame) is Request and (backs_off or frame.seen) and not frame.system:
                account = connection, len(frame.ops) > 1
                used = self._used.get(account, 0)
                if used >= (2 * quota if frame.retry else quota):
                    refused.append(frame)
                    continue
                self._used[account] = used + len(frame.ops)
            admitted.append(frame)
        if refused:
            self.refusals_total += len(refused)
            self._refused_at = now
            if not backs_off:
                self._severe_until = now + SEVERE_FOR_S
        return admitted, refused

    def end_round(self, now: float) -> bool:
        """Adjust the quota to the round's duration. Return whether to begin the next one now."""
        self._measure(now)
        took_s = max(now - self._began_at, ROUND_S)
        most = max(self._used.values(), default=0)
        paid = self.operations
        if most and (took_s if paid < inf else self._busy_s) > TARGET_S:
            paid = min(paid, most)  # an unused quota limits nothing
        quota = max(QUOTA_MIN, paid * min(TARGET_S / took_s, INCREASE_FACTOR))
        if now >= self._severe_until:
            quota = max([quota, *self._exempt_requests.values()])
        self.operations = quota if quota < OPERATIONS_MAX else inf
        self._used = {
            account: min(used - paid, DEBT_ROUNDS_MAX * quota)
            for account, used in self._used.items()
            if used > paid and account[1] and account[0] in self._debtors
        }
        self._debtors = {connection for connection, _ in self._used}
        self._exempt_requests = {}
        return bool(most) or self.operations < inf

    def _measure(self, now: float) -> None:
        self._busy_s += min(now - self._checked_at, PAUSE_S_MAX)
        self._checked_at = now
        if self._busy_s >= SEVERE_S:
            self._severe_until = now + SEVERE_FOR_S
