"""Decides which operations a node still accepts when its disk is nearly full.

A node is *full* when its free space is below its reserve. The reserve is kept for everything that
makes room or keeps the cluster working: deletes, promises, takeovers, and the content of a new
primary. A full primary refuses operations that make a slot larger before they get a sequence, so
"nothing was written" is true. A full follower ignores such operations and acknowledges nothing that
it did not store; the others of the quorum store them, and rule 11 brings it up to date when it has
room again.

The others may not be a quorum any more: they may fill up while operations are on their way, or one
may die. Then nothing in the slot commits, neither deletes nor later reads. So a full member that is
*needed* for a quorum is brought up to date all the same (`scheduling.sweep`), in slots where
operations wait for it. That uses reserve for the missed content, but no more: afterwards the member
accepts deletes like the others, and the primary refuses the operations that the member would
ignore.

The missed content may be larger than the free space. So only a part of the reserve may be used for
it. When that part is used up, the node ignores messages with content, as if they had been lost,
until it has room, and slots that need this member wait. Otherwise its disk would fill to the last
byte and count as lost, and with it the copy that a quorum needs.

The same limit holds on a node that is not full yet. A full copy or a difference that would exceed
it *waits* until there is room, and `Disks.waiting` says how much it needs.

Workers must write to drain a queue (`WorkerWrites`). Where no quorum has room, these
writes may use the same part of the reserve. The primary refuses them once any member has used that
part. Followers leave this decision to the primary: if they ignored a write that is on its way, the
deletes behind it could not commit either. For the same reason they store every operation that
changes an intent or a decision (rule 32).

Members that have room lead first (`scheduling.succession`), because a full primary would refuse
writes that a quorum of the others could store.

A node tells its peers when it becomes full and when it has room again
(`replication.messages.Space`). This is only a hint: if it is wrong, an operation waits longer for
its quorum, but no promise is broken.
"""

from collections.abc import Callable
from collections.abc import Set as AbstractSet
from dataclasses import dataclass
from math import inf
from typing import Final, NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import Atomic, Check, Code, Delete, Failed, Write
from kvstore.cluster.replication.changes import Change
from kvstore.cluster.replication.messages import Space
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot import Slot
from kvstore.cluster.replication.store import Store
from kvstore.cluster.replication.transaction_records import is_transaction_key

RETRY_AFTER_MS = 2_000
"""How long a client should wait after a refusal for lack of space. Nodes check their free space
at least once a second."""

RECOUNT_MS = 10_000
RECOUNT_FACTOR = 10
"""A slot may shrink, so a copy that did not fit is measured again: after `RECOUNT_MS`, or after
`RECOUNT_FACTOR` times the duration of the last attempt if that is longer."""

WAITING_MS_MAX = 30_000
"""A copy that waits for disk space is forgotten if no source has offered it for this time."""

_NO_QUORUM = (
    "the disks of too many of the slot's members are full, so no quorum can store the write"
)


class WorkerWrites(NamedTuple):
    """Predicates for the writes that drain a job queue. The node supplies them.

    Attributes:
        has_key: Whether such a write may store this key. A follower knows only the keys.
        has_write: Whether this is such a write, given its slot's key prefix and the store.
    """

    has_key: Callable[[bytes], bool]
    has_write: Callable[[Write, bytes, Store], bool]


NO_WORKER_WRITES: Final = WorkerWrites(has_key=lambda _: False, has_write=lambda *_: False)


@dataclass(slots=True)
class Waiting:
    """A state transfer that waits for disk space on this node."""

    needs_bytes: int
    recount_ms: int
    offered_ms: int


class Disks:
    """Which nodes are short of disk space, as far as this node knows.

    Args:
        me: This node.
        reachable: The nodes that it can reach now.
    """

    def __init__(
        self, me: NodeId, reachable: AbstractSet[NodeId], worker_writes: WorkerWrites
    ) -> None:
        self._me = me
        self._reachable = reachable
        self.worker_writes = worker_writes
        self.full: set[NodeId] = set()
        """Nodes that are short of disk space, possibly including this one."""
        self.without_reserve: set[NodeId] = set()
        """Full nodes that cannot even store the content that they have missed."""
        self.spare_bytes = inf
        """How many bytes of state transfers this node may still store."""
        self.waiting: dict[int, Waiting] = {}
        """The state transfers that wait for disk space, by slot."""
        self._detail = ""

    def report(self) -> Space:
        """Return the message that tells peers how full this node is."""
        return Space(self._me in self.full, self._me in self.without_reserve)

    def set_own(self, *, full: bool, spare_bytes: int, detail: str) -> bool:
        """Record this node's own disk state; return whether peers must be sent a new `report`.

        Args:
            full: Whether the free disk space is below the minimum that the node keeps in reserve.
            spare_bytes: How many more bytes the node may store to catch up with other replicas.
            detail: Text to add to the error message of a refused write.
        """
        before = self.report()
        self.spare_bytes = spare_bytes
        self._detail = detail
        self.learn(self._me, Space(full, full and spare_bytes <= 0))
        return self.report() != before

    def learn(self, node: NodeId, space: Space) -> None:
        """Record the disk state that a node has reported."""
        if space.full:
            self.full.add(node)
        else:
            self.full.discard(node)
        if space.reserve_used:
            self.without_reserve.add(node)
        else:
            self.without_reserve.discard(node)

    def forget(self, node: NodeId) -> None:
        """Forget an unreachable peer's disk state. The peer reports it again when it returns."""
        self.learn(node, Space(full=False, reserve_used=False))

    def refuses(self, slot: Slot, changes: list[Change]) -> bool:
        """Return whether a full disk forces this replica to ignore the primary's ``changes``."""
        if self._me not in self.full:
            return False
        stored = [key for key, record in changes if record is not None]
        if self._quorum_has_room(slot):
            return bool(stored)
        if any(is_transaction_key(key) for key, _ in changes):  # R32: or locks would stay
            return False
        return not all(map(self.worker_writes.has_key, stored))

    def refusal(self, slot: Slot, op: Write, store: Store) -> Failed | None:
        """Return the error if a slot's primary must refuse a write for lack of space, else None.

        Space is lacking if this node's disk is full, or if no quorum of the slot's replicas has
        room. An operation is then accepted only if each of its parts is one of these:

        - A delete.
        - A condition on a key (`Check`), which needs no space.
        - A write by a worker that drains a job queue, as long as every replica still has reserved
          disk space for such writes.
        """
        if self._me in self.full:
            why = f"the disk of this node is full{self._detail}"
        elif not self._quorum_has_room(slot):
            why = _NO_QUORUM
        else:
            return None
        writes = op.writes if isinstance(op, Atomic) else [op]
        has_reserve = self.without_reserve.isdisjoint(slot.config.everyone)
        if all(
            isinstance(write, Delete | Check)
            or (has_reserve and self.worker_writes.has_write(write, slot.prefix, store))
            for write in writes
        ):
            return None
        allowed = "only reads and deletes are allowed until space is freed"
        if has_reserve:
            allowed += " (workers can still drain job queues)"
        detail = f"{why}: {allowed}; nothing was written"
        return Failed(Code.OVERLOADED, detail, RETRY_AFTER_MS)

    def _quorum_has_room(self, slot: Slot) -> bool:
        return is_quorum(self._reachable - self.full, slot.config)

    def has_room(self, size: int) -> bool:
        """Return whether this node may store ``size`` more bytes of state transfers."""
        return size <= self.spare_bytes

    def use(self, size: int) -> None:
        """Subtract ``size`` bytes from the estimate of the disk space that new data may use.

        The next measurement of the disk replaces the estimate.
        """
        self.spare_bytes -= size

    def wait(self, number: int, needs_bytes: int, begun_ms: int, now_ms: int) -> None:
        """Record that the state transfer of slot ``number`` to this node must wait for disk space.

        Call this after giving up an attempt that did not fit. ``begun_ms`` is when that attempt
        began, and ``needs_bytes`` is the space that it would have needed.

        The next attempt is allowed as soon as that much space is free. It is also allowed after a
        delay, because deletes may have made the slot small enough to fit. The delay is
        `RECOUNT_FACTOR` times the duration of the failed attempt, but at least `RECOUNT_MS`.
        """
        pause_ms = max(RECOUNT_MS, RECOUNT_FACTOR * (now_ms - begun_ms))
        self.waiting[number] = Waiting(needs_bytes, now_ms + pause_ms, now_ms)

    def must_keep_waiting(self, number: int, now_ms: int) -> bool:
        """Return whether the state transfer of slot ``number`` to this node still lacks disk space.

        Call this when another node offers the transfer again: it records the time of the offer,
        which keeps `forget_waiting` from dropping the transfer.
        """
        waiting = self.waiting.get(number)
        if waiting is None:
            return False
        waiting.offered_ms = now_ms
        return not self.has_room(waiting.needs_bytes) and now_ms < waiting.recount_ms

    def forget_waiting(self, now_ms: int) -> None:
        """Forget the incoming state transfers that wait for disk space but whose sender gave up.

        A sender retries a waiting transfer. It counts as having given up if its last attempt was
        more than `WAITING_MS_MAX` ago.
        """
        for number, waiting in list(self.waiting.items()):
            if now_ms - waiting.offered_ms > WAITING_MS_MAX:
                del self.waiting[number]

    def is_needed(self, slot: Slot, peer: NodeId) -> bool:
        """Return whether a slot that this node leads needs ``peer``, whose disk is full, to commit.

        That is the case if all of these hold:

        - ``peer`` is a voting member of the slot.
        - The reachable members form a quorum.
        - This node and the reachable members that still have disk space do not form a quorum.
        """
        if peer not in slot.config.members or not is_quorum(self._reachable, slot.config):
            return False
        return not is_quorum((self._reachable - self.full) | {self._me}, slot.config)
