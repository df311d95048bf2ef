"""Paused reads: writers wait for a moment, so that a read of many keys can be validated (rule 29).

A transaction validates its reads by reading them again. With many keys and steady writers, some key
has always changed in between. A pause delays the writers of these keys until both reads are done.

A pause is no lock. It is not stored, confirmed or repeated, and it ends by a timer. If it is lost
or ends early, the validation may fail. The result of a validation that succeeds is always right.
"""

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import PAUSE_MS_MAX
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.locks import PausedKeys, SlotLocks
from kvstore.cluster.replication.speeds import TRANSACTION_STEPS
from kvstore.cluster.replication.steps import Pause, Resume
from kvstore.cluster.transactions.delivery import Delivery


class Pauses:
    """Briefly delays writes to the keys that a transaction reads, so that they stay unchanged.

    Otherwise frequent writes could make the transaction's validation of its reads fail every time.
    This class both requests pauses for this node, and enforces them in the slots that this node
    leads.

    Args:
        ctx: The node's context.
        delivery: Sends the transaction messages.
        slot_count: The number of data slots.
        first_number: The ids of pauses are counted from this number. It is random, so that a
            `Resume` message from before a restart matches no new pause.
    """

    def __init__(
        self, ctx: Context, delivery: Delivery, slot_count: int, first_number: int
    ) -> None:
        self._ctx = ctx
        self._delivery = delivery
        self._slot_count = slot_count
        self._number = first_number
        self._paused_slots: dict[int, list[int]] = {}
        """Number of a read of this node -> the slots that were sent a `Pause`."""

    def pause(self, keys: list[bytes]) -> int:
        """Ask the primaries of these keys to delay writes to them; return an id for `resume`."""
        self._number += 1
        keys_by_slot: dict[int, list[bytes]] = {}
        for key in keys:
            keys_by_slot.setdefault(slot_of(key, self._slot_count), []).append(key)
        for slot, of_slot in keys_by_slot.items():
            self._delivery.send(slot, Pause(self._ctx.me, self._number, of_slot))
        self._paused_slots[self._number] = list(keys_by_slot)
        return self._number

    def resume(self, number: int) -> None:
        """Tell the primaries to end a write pause; ``number`` is the id that `pause` returned."""
        for slot in self._paused_slots.pop(number, ()):
            self._delivery.send(slot, Resume(self._ctx.me, number))

    def on_pause(self, locks: SlotLocks, pause: Pause) -> None:
        """Start delaying writes to ``pause.keys``, which a transaction is about to read.

        Receiving the same request again does not extend the delay.
        """
        paused = PausedKeys(frozenset(pause.keys), self._ctx.now_ms)
        locks.pauses.setdefault((pause.node, pause.number), paused)

    def on_resume(self, locks: SlotLocks, resume: Resume) -> None:
        """Stop delaying the writes that were paused for a transaction's read."""
        _end(locks, [(resume.node, resume.number)])

    def peer_down(self, locks: SlotLocks, node: NodeId) -> None:
        """End the write pauses that were requested by a node that is now unreachable."""
        _end(locks, [reader for reader in locks.pauses if reader[0] == node])

    def tick(self, locks: SlotLocks) -> None:
        """End the write pauses that have lasted for `PAUSE_MS_MAX`, or longer on slow disks."""
        commit_ms = self._ctx.speeds.commit_ms(locks.slot.config.members)
        oldest_ms = self._ctx.now_ms - PAUSE_MS_MAX - TRANSACTION_STEPS * commit_ms
        _end(locks, [reader for reader, each in locks.pauses.items() if each.since_ms <= oldest_ms])


def _end(locks: SlotLocks, readers: list[tuple[NodeId, int]]) -> None:
    for reader in readers:
        if locks.pauses.pop(reader, None) is not None:
            locks.must_resume = True
