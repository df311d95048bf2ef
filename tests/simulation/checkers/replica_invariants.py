"""Check while it happens that replicas keep what they said, and that commits stay.

A client sees a lost write only after the one crash that matters, and only if it reads the key
before the next write. The rules are broken much earlier. This checker watches from outside and
remembers everything, across crashes:

- each sequence of a slot commits once: every serving primary has the same operation there (R3, R9);
- a replica that promised a ballot promises and acknowledges nothing below it (R2, R9);
- acknowledged operations are on the disk, and promises are kept, also after a crash (R2, R9);
- what a client was told never changes: no client sees what is lost later (R3, R6);
- a node never picks a ballot twice, and no node without state promises (R9);
- a node that restarted now would find each slot at its position in memory (R12).
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import NamedTuple

from kvstore.cluster.ballot import NO_BALLOT, NO_POSITION, Ballot, NodeId, Position
from kvstore.cluster.records import unpack_version
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.replication.messages import Ack, Acks, Prepare, Promise, SlotMessage
from kvstore.cluster.replication.reconfigure import is_config_committed
from kvstore.cluster.replication.slot import Primary, Slot, decode_row, encode_row
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.storage import keyspace
from kvstore.storage.engine import Table
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.tick_store import TickStore
from tests.simulation.checkers.expiry_index import check_expiry_index
from tests.simulation.runtime.process_loop import Violation
from tests.support.core_harness import each_ack

_NOTHING = Slot(0, b"").row()
_flush = TickStore.flush
"""Without a planted bug."""


class Life(NamedTuple):
    """A node between two of its starts."""

    node: NodeId
    number: int
    slots: Sequence[Slot | None]
    store: TickStore
    engine: MemoryEngine


class ReplicaInvariants:
    """Checks the replicas of one simulation.

    Args:
        sees_all: Whether it looks after every message. If not, it skips what may change between two
            looks.
    """

    def __init__(self, *, sees_all: bool) -> None:
        self._sees_all = sees_all
        self._promised: dict[tuple[int, NodeId], Ballot] = {}
        """(slot, node) -> the highest ballot that the node said it promised."""
        self._durable: dict[tuple[int, NodeId], Position] = {}
        """(slot, node) -> the highest position that the node acknowledged."""
        self._asked: dict[tuple[int, Ballot], int] = {}
        """(slot, ballot) -> the life of the node that picked it."""
        self._committed: dict[int, dict[int, bytes]] = {}
        """Slot -> sequence -> the operation that committed there."""
        self._newest: dict[int, tuple[int, Ballot]] = {}
        """Slot -> the highest committed sequence, and the ballot in which that was seen."""
        self._roles: dict[tuple[int, NodeId], tuple[Primary, int]] = {}
        """(slot, node) -> the primary that was checked last, and up to which sequence."""
        self._members: dict[int, tuple[NodeId, ...]] = {}
        """Slot -> the members according to the newest committed config."""
        self._told: set[tuple[int, Position]] = set()
        """Slots and operations that clients have heard of."""
        self._looked: dict[tuple[int, NodeId], tuple[object, ...]] = {}
        """(slot, node) -> its position when the disk was last checked."""

    def hear(self, life: Life, said: Mapping[NodeId, Iterable[SlotMessage]]) -> None:
        """Check what a node sends, by receiver.

        Raises:
            Violation: it contradicts what the node said before.
        """
        sender = life.node
        promises: list[tuple[tuple[int, NodeId], Ballot]] = []
        for message in chain.from_iterable(_single(said)):
            if not isinstance(message, Ack | Prepare | Promise):
                continue
            number, ballot = message.slot, message.ballot
            key = number, sender
            if not _is_durable(life, message):
                raise Violation(f"slot {number}: {sender} has not synced {message}")
            if ballot < self._promised.get(key, NO_BALLOT):
                raise Violation(f"slot {number}: {sender} breaks its promise by {message}")
            if isinstance(message, Ack):
                held = Position(ballot, message.sequence)
                self._durable[key] = max(held, self._durable.get(key, NO_POSITION))
                continue
            promises.append((key, ballot))
            if isinstance(message, Promise) and not message.config.sets:
                raise Violation(f"slot {number}: {sender} promises without state")
            if (
                isinstance(message, Prepare)
                and self._asked.setdefault((number, ballot), life.number) != life.number
            ):
                raise Violation(f"slot {number}: {sender} picks {ballot} again")
        for key, ballot in promises:
            self._promised[key] = max(ballot, self._promised.get(key, NO_BALLOT))

    def look(self, life: Life, slot: Slot) -> None:
        """Check a slot of a node between two ticks.

        Raises:
            Violation: it has changed, or is stored differently.
        """
        me, role = life.node, slot.role
        if isinstance(role, Primary) and role.serving:
            self._look_at_primary(life, slot, role)
        key = (slot.number, me)
        stands = slot.position if slot.holds_state else slot.left_at
        if stands < self._durable.get(key, NO_POSITION):
            raise Violation(
                f"slot {slot.number}: {me} is at {stands}, but said {self._durable[key]}"
            )
        if slot.promised < self._promised.get(key, NO_BALLOT):
            raise Violation(f"slot {slot.number}: {me} has forgotten {self._promised[key]}")
        here = (slot.promised, slot.established, slot.sequence, slot.generation, slot.config)
        if self._looked.get(key) != here:
            self._looked[key] = here
            self._look_at_disk(life, slot)

    @staticmethod
    def _look_at_disk(life: Life, slot: Slot) -> None:
        me, store = life.node, life.store
        _flush(store)
        row = slot.row()
        stored = life.engine.get(Table.META, keyspace.meta_slot_key(slot.number))
        if stored != encode_row(row) and (stored or row != _NOTHING):
            raise Violation(f"slot {slot.number}: {me} has not stored {row}")
        newest = store.log_entries(slot.prefix, max(slot.sequence - 1, 0))
        if [at for at, _ in newest] != [slot.sequence] * (slot.sequence > 0):
            raise Violation(f"slot {slot.number}: {me} has another log than {slot.sequence}")
        check_expiry_index(life.engine, slot.prefix, has_locks=store.has_transaction_records)

    def _look_at_primary(self, life: Life, slot: Slot, role: Primary) -> None:
        me, number = life.node, slot.number
        before, checked = self._roles.get((number, me), (None, 0))
        if before is role and checked == role.committed:
            return
        self._roles[number, me] = (role, role.committed)
        if self._sees_all and not _is_held(role, slot.config):
            raise Violation(f"slot {number}: {me} has no quorum at {role.committed}")
        if me in role.durable and not _is_durable(life, Ack(number, role.ballot, role.durable[me])):
            raise Violation(f"slot {number}: {me} counts itself at {role.durable[me]}")
        committed = self._committed.setdefault(number, {})
        newest, ballot = self._newest.get(number, (0, NO_BALLOT))
        if role.ballot > ballot and role.committed < newest:
            raise Violation(f"slot {number}: {me} leads without {newest}, which had committed")
        if role.ballot >= ballot and is_config_committed(role):
            self._members[number] = slot.config.members
        if role.committed > newest:
            self._newest[number] = (role.committed, role.ballot)
        for sequence, entry in life.store.log_entries(
            slot.prefix, checked if before is role else 0
        ):
            if sequence > role.committed:
                break
            if committed.setdefault(sequence, entry) != entry:
                raise Violation(f"slot {number}: {me} has another operation at {sequence}")

    def is_member(self, node: NodeId, number: int) -> bool:
        """Whether a node must hold the slot (R14, R15)."""
        return node in self._members.get(number, ())

    def tell(self, number: int, version: bytes) -> None:
        """Check that the operation with this version, which a client hears of, has committed.

        Raises:
            Violation: it has not.
        """
        if not version:
            return
        at = unpack_version(version)
        if at.sequence > self._newest.get(number, (0, NO_BALLOT))[0]:
            raise Violation(f"slot {number}: {at} was reported to a client, but has not committed")
        self._told.add((number, at))

    def judge(self) -> None:
        """Check all clients' answers at the end.

        Raises:
            Violation: another operation has committed in the place of one that a client heard of.
        """
        for number, (ballot, sequence) in sorted(self._told):
            raw = self._committed.get(number, {}).get(sequence)
            entry = None if raw is None else decode_entry(raw)
            if entry and (entry.ballot_round, entry.ballot_node) != ballot:
                raise Violation(
                    f"slot {number}: {ballot} {sequence} was reported to a client, but is lost"
                )


def check_log(slot: Slot, entries: Sequence[tuple[int, bytes]]) -> None:
    """Check that a key log has exactly the entries that it claims to have (R20).

    Raises:
        Violation: it has others.
    """
    held = [at for at, _ in entries]
    if held != [*range(slot.log_begin, slot.sequence + 1)]:
        raise Violation(f"slot {slot.number} claims {slot.log_begin} to {slot.sequence}: {held}")


def _single(said: Mapping[NodeId, Iterable[SlotMessage]]) -> Iterator[Iterable[SlotMessage]]:
    """Yield all messages, with single acknowledgements in the place of columns."""
    for receiver, messages in said.items():
        for message in messages:
            yield each_ack(message, receiver) if isinstance(message, Acks) else (message,)


def _is_held(role: Primary, config: SlotConfig) -> bool:
    """Whether a quorum has acknowledged everything that a primary considers committed."""
    held = {node for node, sequence in role.durable.items() if sequence >= role.committed}
    return all(2 * len(held.intersection(members)) > len(members) for members in config.sets)


def _is_durable(life: Life, said: Ack | Prepare | Promise) -> bool:
    """Whether a crash now would leave what a node says that it holds or has promised."""
    slot = life.slots[said.slot]
    if slot is None:
        return True
    raw = _durable(life, Table.META, keyspace.meta_slot_key(slot.number))
    row = None if raw is None else decode_row(raw)
    if not isinstance(said, Ack):
        return row is not None and row.promised >= said.ballot
    if slot.established != said.ballot or said.sequence < slot.log_begin:
        return True
    if row is not None and row.left_at >= Position(said.ballot, said.sequence):
        return True  # R15: the same sync has dropped that copy, and another has arrived since
    generation = slot.generation if row is None else row.generation  # a copy may replace it now
    prefix = life.store.prefix(slot.number, generation)
    return _durable(life, Table.LOG, keyspace.log_key(prefix, said.sequence)) is not None


def _durable(life: Life, table: Table, key: bytes) -> bytes | None:
    """Return what a crash now would leave of a row for certain, without the open tick."""
    for batch in life.engine._journal:
        for at, changed, before in batch:
            if at is table and changed == key:
                return before
    return life.engine.get(table, key)
