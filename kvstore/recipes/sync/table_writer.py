# Generated from kvstore/recipes/aio/table_writer.py by scripts/generate_sync_client.py.
"""Writes the records of a table together with their index entries.

A write maintains all indexes of the stored definition, whatever the writer's code declares, and its
commit checks that definition. So once `build` has added an index, no write can commit without its
entry.

A write of one record may check the *mark* in the record's slot instead, if this client has once
read both in one snapshot. All marks are deleted after an index is added or dropped, and before its
entries are touched. So no write by an older definition commits after that.

An index that is not ready binds only the code that declares it. If another program's record does
not fit, that write drops the index, and the `build` fails instead of the write.

Nodes of 0.13 let other writes through. So an entry is only believed if its record has its values.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec import Raw
from msgspec.structs import replace

from kvstore.client import Client, Transaction
from kvstore.client.lowlevel import (
    Attempt,
    attempt_of,
    error_of,
    put_replacing,
    shown,
    text_key,
)
from kvstore.cluster.old_forms import expiry_as_ttl
from kvstore.cluster.operations import ABSENT, KEEP_TTL_MS, Conflict, Delete, Put
from kvstore.cluster.records import expires_at_ms, record_version
from kvstore.errors import BadRequest, KVError
from kvstore.recipes.errors import Duplicate, IndexNotReady
from kvstore.recipes.tables.definition import FORMAT, Definition, pack_definition, unpack_definition
from kvstore.recipes.tables.indexes import Index
from kvstore.recipes.tables.marks import KnownMarks, Mark, mark_key
from kvstore.recipes.tables.schema import Layout, unindexable
from kvstore.values.codec import check_key, pack_value, unpack_value

_NO_VALUE: Final = Raw(pack_value(None))


class Change(NamedTuple):
    """A write of a record: its stored value before and after, with None for no record."""

    key: str
    old: Any
    new: Any
    ttl_ms: int = 0
    """The expiry of the new record, as in `Put`. Its entries get the same."""
    has_new_expiry: bool = False


class Misfit(NamedTuple):
    """Why a record cannot have an entry in an index."""

    of: Index
    key: str
    error: KVError


class Plan(NamedTuple):
    """The writes of entries that some changes need."""

    writes: dict[str, Put | Delete]
    misfits: list[Misfit]
    assumed: list[str]
    """The unique entries that were not read, and must be absent."""


class _Move(NamedTuple):
    """The entry of a record in one index, before and after a change."""

    of: Index
    change: Change
    before: str | None
    after: str | None


class _Assumed(NamedTuple):
    """A condition of a commit on a key that was not read."""

    version: bytes
    on_mismatch: Callable[[], object] = lambda: None

    def expected_version(self) -> bytes:
        return self.version

    def note_mismatch(self, expected: bytes) -> None:
        self.on_mismatch()


_ASSUMED_ABSENT: Final = _Assumed(ABSENT)


class TableWriter:
    """Reads a table's definition, and buffers records and entries in transactions."""

    def __init__(self, client: Client, layout: Layout) -> None:
        self._client = client
        self._layout = layout
        self.last: Definition | None = None
        """The definition that was read last. It only predicts which keys a call will need."""
        self._last_stored: Any = None
        self._may_have_marks = True

    def read(
        self, tx: Transaction | None, others: Iterable[str] = ()
    ) -> tuple[Definition | None, dict[str, Any]]:
        """Return the definition, and the values of other keys, which are read with it."""
        key = self._layout.definition_key
        values = (tx or self._client).get_many([key, *others])
        definition = self.unpack(values.pop(key, None))
        if tx is not None and definition is not None:
            attempt_of(self._client, tx).used.tables.add(self._layout.name)
        return definition, values

    def unpack(self, stored: Any) -> Definition | None:
        """Convert the value of the definition's key, and remember the result as `last`."""
        last_stored, definition = self._last_stored or (None, None)
        if stored != last_stored:  # otherwise all marks share one object
            definition = unpack_definition(self._layout.name, stored)
            self._last_stored = stored, definition
        self.last = definition
        self._may_have_marks = definition is not None and definition.format == FORMAT
        return definition

    def define(self, tx: Transaction, definition: Definition | None) -> None:
        """Buffer a new definition, or its deletion."""
        key = self._layout.definition_key
        packed = definition and put_replacing(key, pack_definition(definition), None)
        self.buffer(tx, [packed or Delete(check_key(key))])

    def buffer(self, tx: Transaction, writes: Iterable[Put | Delete]) -> None:
        """Buffer writes as the table's own, which `tx.put` and `tx.delete` cannot."""
        attempt = attempt_of(self._client, tx)
        writes = list(writes)
        for write in writes:
            attempt.register_key(write.key)
        attempt.buffer(writes)

    def expiry_of(self, tx: Transaction, key: str | bytes) -> int:
        """Return the expiry of a key that the transaction has read, as a `Put.ttl_ms`."""
        attempt = attempt_of(self._client, tx)
        raw_key = check_key(key)
        pending = attempt.pending(raw_key)
        if isinstance(pending, Delete):
            return 0
        if isinstance(pending, Put) and pending.ttl_ms != KEEP_TTL_MS:
            return pending.ttl_ms
        record = attempt.reads.records.get(raw_key)
        return expiry_as_ttl(expires_at_ms(record)) if record else 0

    def put(self, tx: Transaction, key: str, old: Any, value: Any) -> Change:
        """Buffer a record in place of the value `old`, without its entries."""
        ttl_ms = self.expiry_of(tx, key)
        put = replace(put_replacing(key, value, old), ttl_ms=ttl_ms)
        self.buffer(tx, [put])
        return Change(key, old, unpack_value(bytes(put.value)), ttl_ms)

    def move_entries(
        self,
        tx: Transaction,
        changes: Sequence[Change],
        require: Callable[[Definition | None], object] = lambda _: None,
        *,
        may_assume: bool = False,
    ) -> None:
        """Update all stored indexes for the records that `tx` writes.

        Args:
            tx: The transaction.
            changes: Its changes of records.
            require: Raises `IndexNotReady` if the changes need more than this definition has.
            may_assume: Whether new unique entries may be taken as absent, without a read. A
                duplicate then shows only as a conflict of the commit.
        """
        attempt = attempt_of(self._client, tx)
        mark = self._mark_for(attempt, changes)
        if mark and self._move_by_mark(tx, mark, changes, require, may_assume=may_assume):
            return
        # Predict the entries that `plan` will read, so that one request gets them too.
        unique = [index for index in (self.last.indexes if self.last else ()) if index.spec.unique]
        moves, _ = self._moves(unique, [c for c in changes if c.old is not None or not may_assume])
        expected, _ = _unique_entries(moves, may_assume=may_assume)
        definition, _ = self.read(tx, [mark, *expected] if mark else expected)
        indexes = definition.indexes if definition else ()
        plan = self.plan(tx, indexes, changes, may_assume=may_assume)
        for index, _, error in plan.misfits:
            if index.ready or self._layout.declares(index):
                raise error
        require(definition)
        if definition and plan.misfits:
            self.define(tx, definition.without({i: str(error) for i, _, error in plan.misfits}))
        elif definition and mark and definition.format == FORMAT:
            self._learn(tx, mark, definition)
        self.assume_absent(tx, plan.assumed)
        self.buffer(tx, plan.writes.values())

    def assume_absent(self, tx: Transaction, keys: Iterable[str]) -> None:
        """Make it a condition of the commit that these keys do not exist, without reading them."""
        attempt = attempt_of(self._client, tx)
        for key in keys:
            attempt.add_guard(key, _ASSUMED_ABSENT)

    def _mark_for(self, attempt: Attempt, changes: Sequence[Change]) -> str | None:
        """Return the mark for a transaction's first write to the table, if that is of one record.

        Later writes check the definition, because marks count against the limit on keys.
        """
        is_first = self._layout.name not in attempt.used.tables
        if not (self._may_have_marks and is_first and len(changes) == 1):
            return None
        routes = attempt.core.table
        key = check_key(changes[0].key)
        return mark_key(self._layout.name, key, routes.slot_count) if routes.known else None

    def _move_by_mark(
        self,
        tx: Transaction,
        mark: str,
        changes: Sequence[Change],
        require: Callable[[Definition | None], object],
        *,
        may_assume: bool,
    ) -> bool:
        """Move the entries by a remembered definition, which refuses nothing: it may be old."""
        attempt = attempt_of(self._client, tx)
        marks = attempt.core.process_local(KnownMarks)
        name = attempt.core.table.cluster_id, mark
        known = marks.get(name)
        if known is None:
            return False
        try:
            require(known.definition)
        except IndexNotReady:
            return False
        plan = self.plan(tx, known.definition.indexes, changes, may_assume=may_assume)
        if plan.misfits:
            return False
        attempt.used.tables.add(self._layout.name)
        attempt.add_guard(mark, _Assumed(known.version, partial(marks.pop, name, None)))
        self.assume_absent(tx, plan.assumed)
        self.buffer(tx, plan.writes.values())
        return True

    def _learn(self, tx: Transaction, mark: str, definition: Definition) -> None:
        """Remember a mark that was read with the definition, or create it for the next write."""
        attempt = attempt_of(self._client, tx)
        if record := attempt.reads.records.get(mark.encode()):
            marks = attempt.core.process_local(KnownMarks)
            marks[attempt.core.table.cluster_id, mark] = Mark(record_version(record), definition)
        else:
            self.buffer(tx, [Put(mark.encode(), _NO_VALUE)])

    def plan(
        self,
        tx: Transaction,
        indexes: Sequence[Index],
        changes: Sequence[Change],
        *,
        may_assume: bool = False,
        reads_sorted: bool = False,
    ) -> Plan:
        """Return the writes of entries for these changes, without buffering anything.

        With `reads_sorted`, the entries of all ready indexes are read, and written only if wrong.
        """
        moves, misfits = self._moves(indexes, changes)
        wanted, assumed = _unique_entries(moves, may_assume=may_assume)
        if reads_sorted:
            wanted += [move.after for move in moves if move.after and move.of.ready]
        holders = tx.get_many(wanted) if wanted else {}
        writes: dict[str, Put | Delete] = {}
        for index, change, before, _ in moves:
            # If the record was a duplicate, the entry belongs to another one.
            is_own = holders.get(before) == self._layout.id_in(change.key)
            if before and (is_own or not index.spec.unique):
                writes[before] = Delete(before.encode())
                holders.pop(before, None)
        changed = {change.key: change.new for change in changes}
        for index, change, _, after in moves:
            if not after:
                continue
            record_id = self._layout.id_in(change.key)
            holder = holders.get(after)
            if holder == record_id and self.expiry_of(tx, after) == change.ttl_ms:
                continue
            is_taken = index.spec.unique and holder != record_id
            if is_taken and (other := self.holder(tx, index, after, holder, changed)):
                misfits.append(Misfit(index, change.key, _duplicate(change.key, other, index)))
                continue
            holders[after] = record_id
            writes[after] = Put(after.encode(), Raw(pack_value(record_id)), ttl_ms=change.ttl_ms)
        return Plan(writes, misfits, assumed)

    def _moves(
        self, indexes: Sequence[Index], changes: Sequence[Change]
    ) -> tuple[list[_Move], list[Misfit]]:
        moves = []
        misfits = []
        for change in changes:
            record_id = self._layout.id_in(change.key)
            for index in indexes:
                if not change.has_new_expiry and index.spec.is_unchanged(change.old, change.new):
                    continue
                before = index.entry_if_any(record_id, change.old)
                try:
                    after = None if change.new is None else index.entry(record_id, change.new)
                except BadRequest as error:
                    why = unindexable(change.key, index.spec.name, error)
                    misfits.append(Misfit(index, change.key, why))
                    continue
                if before != after or change.has_new_expiry:
                    moves.append(_Move(index, change, before, after))
        return moves, misfits

    def holder(
        self,
        tx: Transaction,
        index: Index,
        entry: str,
        record_id: Any,
        changed: Mapping[str, Any] = {},
    ) -> str | None:
        """Return the key of the record that an entry names, if it really has the entry's values."""
        if not isinstance(record_id, str):
            return None
        key = self._layout.prefix + record_id
        stored = changed[key] if key in changed else tx.get(key)
        return key if index.entry_if_any(record_id, stored) == entry else None

    def apply(self, tx: Transaction, writes: Sequence[Put | Delete]) -> dict[bytes, KVError]:
        """Buffer plain writes of records with their entries; return the errors of those left out.

        This needs no class: the records are checked against the stored definition.
        """
        by_key: dict[Any, Put | Delete] = {text_key(write.key): write for write in writes}
        definition, old = self.read(tx, by_key)
        records = attempt_of(self._client, tx).reads.records
        errors: dict[bytes, KVError] = {}
        changes = {}
        for key, write in by_key.items():
            version = record_version(record) if (record := records[write.key]) else ABSENT
            if write.expect not in (None, version):
                errors[write.key] = error_of(Conflict(version), f"write of {shown(key)}")
            elif isinstance(write, Delete):
                changes[key] = Change(key, old.get(key) if isinstance(key, str) else None, None)
            else:
                expiry = self.expiry_of(tx, key)
                ttl_ms = expiry if write.ttl_ms == KEEP_TTL_MS else write.ttl_ms
                try:
                    new = unpack_value(bytes(write.value))
                    if definition:
                        self._layout.check_by_definition(key, old.get(key), new, definition)
                    changes[key] = Change(key, old.get(key), new, ttl_ms, ttl_ms != expiry)
                except KVError as error:
                    errors[write.key] = error
        indexes = definition.indexes if definition else ()
        while (plan := self.plan(tx, indexes, [*changes.values()])).misfits:
            for _, key, why in plan.misfits:
                errors[check_key(key)] = why
                changes.pop(key, None)
        self.buffer(tx, [replace(by_key[key], expect=None) for key in changes])
        self.buffer(tx, plan.writes.values())
        return errors


def _unique_entries(moves: Iterable[_Move], *, may_assume: bool) -> tuple[list[str], list[str]]:
    """Return the unique entries that must be read, and those that are assumed to be absent."""
    unique = [move for move in moves if move.of.spec.unique]
    old = {move.before: None for move in unique if move.before}
    new = [move.after for move in unique if move.after and move.after not in old]
    return ([*old], new) if may_assume else ([*old, *new], [])


def _duplicate(key: str, existing: str, index: Index) -> Duplicate:
    return Duplicate(
        f"key {shown(key)}: the record {shown(existing)} has the same values in the unique index"
        f" {index.spec.name!r}",
        index=index.spec.name,
        key=existing,
    )
