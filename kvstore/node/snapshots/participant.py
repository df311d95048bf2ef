"""One node's part in a backup snapshot: it holds back writes, keeps its state, and serves reads."""

import asyncio
from collections.abc import Callable, Sequence
from math import ceil
from typing import Final, NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.records import pack_version
from kvstore.cluster.replication.slot import Candidate, Primary
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.store import STEP_WAIT_US
from kvstore.cluster.slot_table import SlotTable
from kvstore.node.backup_times import BackupTimes
from kvstore.node.dependencies import Dependencies
from kvstore.node.routing.router import Router
from kvstore.node.routing.summaries import pack_slots
from kvstore.node.snapshot_changes import KeptLogs, Marks
from kvstore.storage.engine import Cursor, EngineError, Table
from kvstore.storage.keyspace import prefix_end
from kvstore.wire.protocol import (
    ChangeList,
    DrainTransactions,
    EndSnapshot,
    HoldWrites,
    KeepSnapshot,
    Kept,
    ListChanges,
    MarkSnapshot,
    NoSnapshot,
    PointsStopped,
    PointStored,
    ReadRecords,
    ReadSnapshot,
    Records,
    RenewSnapshot,
    Rows,
    SnapshotQuery,
    SnapshotReply,
    TakeSnapshot,
)

HOLD_MS: Final = 50
"""Time after which a node ends a hold by itself, unless distant nodes need a longer limit."""

HOLD_MS_MAX: Final = 500
"""The longest limit of a hold. The nodes must answer within half of the limit."""

SNAPSHOT_TTL_S: Final = 60.0
"""A snapshot is released after this many seconds without a read or a renewal."""

KEPT_MAX: Final = 4
"""Limit on the snapshots that a node keeps at the same time."""

PAGE_BYTES: Final = 65_536
"""Target size of one page of snapshot records; about a millisecond of work."""

DRAIN_S: Final = 2.0
"""Maximum time for which a drain blocks transactions across slots."""

DRAIN_WAIT_S: Final = 0.5
"""A node answers a drain after this time even if it has unfinished participants."""

DRAIN_POLL_S: Final = 0.005

_NOT_KEPT: Final = NoSnapshot("this node does not have the snapshot")


class _Hold(NamedTuple):
    """The state of this node's brief pause of writes while a backup snapshot is taken."""

    snapshot: int
    roles: list[Primary | Candidate | None]
    """The role of this node in each slot when the hold began; None if it could not read the
    slot's decisions."""
    begun: float
    end: asyncio.TimerHandle
    unfinished: set[int]
    """The slots with unfinished transactions when the hold began.

    A participant that finishes later may do so after its own node has kept the snapshot.
    """


class _KeptSnapshot:
    """This node's part of a backup snapshot.

    ``cursor`` sees the records as they were when the snapshot was taken. ``prefixes`` maps each
    slot in the snapshot to the prefix of its keys in the storage engine.
    """

    def __init__(self, cursor: Cursor, prefixes: dict[int, bytes]) -> None:
        self.cursor = cursor
        self.prefixes = prefixes
        self.logs: KeptLogs | None = None
        self.expires_at = 0.0

    async def read_records(
        self, keys: Sequence[tuple[int, bytes]], waited_us: Callable[[], int]
    ) -> Records | NoSnapshot:
        """Return one page of records, for the first of these slots and keys.

        Other requests run after each `STEP_WAIT_US` of the disk clock ``waited_us``.

        Raises:
            EngineError: a record is damaged, or the snapshot was released meanwhile.
        """
        records: list[bytes] = []
        size = 0
        until_us = waited_us() + STEP_WAIT_US
        for slot, key in keys:
            if waited_us() >= until_us:
                await asyncio.sleep(0)
                until_us = waited_us() + STEP_WAIT_US
            if slot not in self.prefixes:
                return _NOT_KEPT
            stored_key = self.prefixes[slot] + key
            self.cursor.seek(stored_key)
            row = self.cursor.read()
            if row is None or row[0] != stored_key:
                return NoSnapshot(f"a record of slot {slot} is missing")
            records.append(row[1])
            size += len(row[1])
            if size >= PAGE_BYTES:
                break
        return Records(records)


class SnapshotParticipant:
    """Keeps this node's part of backup snapshots.

    Args:
        deps: The node's shared services, such as its clock and storage engine.
        table: The replication core: the state machine of this node's slots.
        router: Queues the writes that are paused while a snapshot is taken.
        wake: Schedules the replication core to process its new input.
        times: Records when backups were taken.
    """

    def __init__(
        self,
        deps: Dependencies,
        table: SlotTable,
        router: Router,
        wake: Callable[[], None],
        times: BackupTimes,
    ) -> None:
        self._table = table
        self._router = router
        self._store = deps.store
        self._engine = deps.engine
        self._wake = wake
        self._unix_ms = deps.clock.unix_ms
        self._loop = asyncio.get_running_loop()
        self._kept: dict[int, _KeptSnapshot] = {}
        self._states: dict[int, tuple[bytes, int]] = {}
        """Slot -> its log position and state id in this node's last snapshot."""
        self._content_until = 0.0
        self._hold: _Hold | None = None
        self._drains: dict[int, asyncio.TimerHandle] = {}
        """Snapshot -> the timer that ends its drain."""
        self._held_ms = 0
        """The longest time that writes were held back since this node last kept a snapshot."""
        self._marks = Marks()
        self._times = times

    @property
    def needs_content(self) -> bool:
        """Whether garbage collection must keep overwritten large values for a backup to read."""
        return self._loop.time() < self._content_until

    async def answer(self, query: SnapshotQuery) -> SnapshotReply:
        """Handle a snapshot request from a backup client or from the coordinating node."""
        answer: Kept | Rows | ChangeList | Records | NoSnapshot = NoSnapshot()
        match query.ask:
            case DrainTransactions(snapshot=snapshot):
                await self._drain(snapshot)
            case HoldWrites(snapshot=snapshot, limit_ms=limit_ms):
                answer = self._hold_writes(snapshot, hold_limit_ms(limit_ms))
            case KeepSnapshot(snapshot=snapshot, with_logs=with_logs):
                answer = self._keep_with_logs(snapshot) if with_logs else self._keep(snapshot)
            case ReadSnapshot(snapshot=snapshot, slot=slot, after=after):
                answer = self._read(snapshot, slot, after)
            case ListChanges() | ReadRecords() as request:
                answer = await self._read_changes(request)
            case notice:
                assert not isinstance(notice, TakeSnapshot)
                self._note(notice)
        return SnapshotReply(query.id, answer)

    def _note(
        self, notice: RenewSnapshot | EndSnapshot | MarkSnapshot | PointStored | PointsStopped
    ) -> None:
        """Handle a request that needs only an acknowledgement."""
        match notice:
            case RenewSnapshot(snapshot=snapshot):
                self._renew(snapshot)
            case EndSnapshot(snapshot=snapshot, taken_ms=taken_ms):
                self._end(snapshot)
                if taken_ms:
                    self._times.note_backup(taken_ms)
            case MarkSnapshot(snapshot=snapshot):
                if snapshot in self._kept:
                    self._marks.add(notice, self._kept[snapshot].prefixes, self._loop.time())
            case PointStored():
                self._times.note_point(notice)
            case PointsStopped():
                self._times.note_stopped()

    def close(self) -> None:
        """Forget all snapshots."""
        for snapshot in [*self._kept, *self._drains]:
            self._end(snapshot)

    def tick(self) -> None:
        """Release the snapshots and marks that have expired."""
        now = self._loop.time()
        self._marks.expire(now)
        for snapshot, state in [*self._kept.items()]:
            if state.expires_at < now:
                self._end(snapshot)

    async def _drain(self, snapshot: int) -> None:
        """Let committed cross-slot transactions finish, so that a snapshot has all of their writes.

        Such a transaction first commits in one slot, and then applies its writes in its other
        slots. A snapshot taken between these steps would contain only a part of it.

        So this node stops committing further cross-slot transactions until the snapshot is taken,
        for at most `DRAIN_S` seconds. The call returns when the transactions that this node has
        committed are applied in all their slots, or after `DRAIN_WAIT_S` seconds. Slow disks extend
        both times (R37).
        """
        transactions = self._table.transactions
        if snapshot not in self._drains:
            self._limit_drain(snapshot, waited_ms=0)
            transactions.is_draining = True
        until = self._loop.time() + DRAIN_WAIT_S + transactions.allowance_ms() / 1_000
        # Polled, so that the core's path of a transaction has no callback for backups.
        while transactions.unfinished() and self._loop.time() < until:  # noqa: ASYNC110
            await asyncio.sleep(DRAIN_POLL_S)

    def _limit_drain(self, snapshot: int, waited_ms: int) -> None:
        """End a drain whose time is up, or else look again soon, because slow disks may recover."""
        drain_ms = round(1_000 * DRAIN_S)
        step_ms = min(drain_ms + self._table.transactions.allowance_ms() - waited_ms, drain_ms)
        if step_ms <= 0:
            self._end_drain(snapshot)
        else:
            self._drains[snapshot] = self._loop.call_later(
                step_ms / 1_000, self._limit_drain, snapshot, waited_ms + step_ms
            )

    def _end_drain(self, snapshot: int) -> None:
        if (timer := self._drains.pop(snapshot, None)) is not None:
            timer.cancel()
            self._table.transactions.is_draining = bool(self._drains)
            self._wake()

    def _hold_writes(self, snapshot: int, limit_ms: int) -> NoSnapshot:
        if self._hold is not None:
            return NoSnapshot("another backup is starting")
        transactions = self._table.transactions
        roles = [None if slot is None else slot.role for slot in self._table.slots]
        if self._store.has_transaction_records:
            roles = [None if transactions.is_unreadable(n) else r for n, r in enumerate(roles)]
        end = self._loop.call_later(limit_ms / 1_000, self._resume_writes)
        self._hold = _Hold(snapshot, roles, self._loop.time(), end, transactions.unfinished())
        self._table.holds_writes = True
        return NoSnapshot()

    def _resume_writes(self) -> None:
        """End the write pause of a snapshot, and run the writes that were held back."""
        if self._hold is not None:
            self._hold.end.cancel()
            self._end_drain(self._hold.snapshot)
            held_ms = ceil(1_000 * (self._loop.time() - self._hold.begun))
            self._held_ms = max(held_ms, self._held_ms)
            self._hold = None
            self._table.holds_writes = False
            self._wake()
            self._router.retry_waiting()

    def _keep(self, snapshot: int) -> Kept | NoSnapshot:
        hold = self._hold
        if hold is None or hold.snapshot != snapshot:
            return NoSnapshot("a node was notified too late, and had already resumed its writes")
        if len(self._kept) >= KEPT_MAX:
            return NoSnapshot(f"{KEPT_MAX} other backups are under way")
        self._store.flush()
        slots = bytearray()
        states: dict[int, tuple[bytes, int]] = {}
        # The snapshot's id is random, but a restored memory image repeats its random numbers.
        new_state_id = snapshot ^ self._unix_ms()
        leads = bytearray()
        prefixes: dict[int, bytes] = {}
        me = self._table.reads.ctx.me
        for slot in self._table.slots[:-1]:  # the last slot is the system slot
            if slot is None or not slot.holds_state or slot.damaged:
                continue
            number = slot.number
            role = slot.role
            is_primary = type(role) is Primary and role.serving and role is hold.roles[number]
            if is_primary or me in slot.config.members:  # a learner must not confirm a primary
                prefixes[number] = slot.prefix
                slots += number.to_bytes(2, "big")
                position = pack_version(slot.established, slot.sequence)
                last_position, state_id = self._states.get(number, (b"", 0))
                states[number] = position, state_id if position == last_position else new_state_id
                leads.append(_copies_needed(slot.config, me) if is_primary else 0)
        self._states = states
        self._kept[snapshot] = _KeptSnapshot(self._engine.cursor(Table.RECORDS), prefixes)
        self._renew(snapshot)
        self._resume_writes()
        held_ms = self._held_ms
        self._held_ms = 0
        return Kept(
            slots=bytes(slots),
            positions=b"".join(position for position, _ in states.values()),
            leads=bytes(leads),
            held_ms=held_ms,
            unfinished=pack_slots(sorted(hold.unfinished)),
            state_ids=[state_id for _, state_id in states.values()],
        )

    def _keep_with_logs(self, snapshot: int) -> Kept | NoSnapshot:
        """Keep a snapshot, and the key logs that lead to it."""
        report = self._keep(snapshot)
        if isinstance(report, NoSnapshot):
            return report
        state = self._kept[snapshot]
        positions = {slot: position for slot, (position, _) in self._states.items()}
        # Writes have just resumed, but their entries lie behind these positions.
        state.logs = KeptLogs(self._engine.cursor(Table.LOG), state.prefixes, positions)
        return report

    def _renew(self, snapshot: int) -> None:
        self._content_until = self._loop.time() + SNAPSHOT_TTL_S
        if snapshot in self._kept:
            self._kept[snapshot].expires_at = self._content_until

    def _end(self, snapshot: int) -> None:
        self._end_drain(snapshot)
        if self._hold is not None and self._hold.snapshot == snapshot:
            self._resume_writes()
        state = self._kept.pop(snapshot, None)
        if state is not None:
            state.cursor.close()
            if state.logs is not None:
                state.logs.cursor.close()
        if not self._kept:
            self._content_until = 0.0

    def _read(self, snapshot: int, slot: int, after: bytes) -> Rows | NoSnapshot:
        state = self._kept.get(snapshot)
        prefix = None if state is None else state.prefixes.get(slot)
        if state is None or prefix is None:
            return _NOT_KEPT
        self._renew(snapshot)
        try:
            return self._page(state.cursor, prefix, after)
        except EngineError as error:
            # Another node has the slot too, and the scrub repairs this one.
            return NoSnapshot(str(error))

    async def _read_changes(
        self, request: ListChanges | ReadRecords
    ) -> ChangeList | Records | NoSnapshot:
        state = self._kept.get(request.snapshot)
        if state is None or state.logs is None:
            return _NOT_KEPT
        self._renew(request.snapshot)
        if isinstance(request, ListChanges):
            return state.logs.list_changes(request, self._marks)
        try:
            return await state.read_records(request.keys, self._store.waited_us)
        except EngineError as error:
            return NoSnapshot(str(error))

    @staticmethod
    def _page(cursor: Cursor, prefix: bytes, after: bytes) -> Rows:
        end = prefix_end(prefix)
        cursor.seek(prefix + after + b"\0" if after else prefix)
        rows: list[tuple[bytes, bytes]] = []
        size = 0
        while (row := cursor.read()) is not None:
            key, record = row
            if key >= end:
                break
            if size >= PAGE_BYTES:
                return Rows(rows, more=True)
            rows.append((key[len(prefix) :], record))
            size += len(key) + len(record)
        return Rows(rows, more=False)


def hold_limit_ms(wanted_ms: float) -> int:
    """Return the permitted limit of a hold that is closest to ``wanted_ms``."""
    return max(HOLD_MS, min(ceil(wanted_ms), HOLD_MS_MAX))


def _copies_needed(config: SlotConfig, me: NodeId) -> int:
    """Return how many replicas of a slot must answer to be sure that they form a quorum.

    The number is enough whichever replicas answer, and it includes the primary, ``me``.
    """
    may_be_missing = min((len(members) - 1) // 2 for members in config.sets)
    return len({me, *config.members}) - may_be_missing
