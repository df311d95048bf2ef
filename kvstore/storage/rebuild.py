"""Rebuilds a store that has a damaged table file, from what is readable (rule 21).

RocksDB refuses all writes once a compaction has met a bad block, even if the block holds only
deleted rows. `rocksdict` cannot remove one file, and that would not be enough: older values from
the lower levels would reappear. So the rows are copied into a new store. They are read through
RocksDB's iterator, which merges all levels and fails at a bad block, so each copied row is the
newest of its key.

Only the present generation of each slot is copied. Usually the scrub has replaced the damaged copy
long before a compaction meets the block, and then no slot is affected. A slot that cannot be read
to its end is marked as damaged, and its primary replaces it (rule 18). If that slot has no other
copy, the rebuild is refused. The indexes are not copied: the node builds them again.

The old store is only read. `DataDir.replace_store` puts the new one in its place, and keeps it.
"""

import os
import shutil
from contextlib import closing, suppress
from itertools import chain
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from kvstore.cluster.ballot import Ballot, NodeId
from kvstore.cluster.records import RECORD_HEAD_BYTES
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.cluster.replication.slot import SlotRow, decode_row, encode_row
from kvstore.common.units import human_bytes
from kvstore.errors import SetupError
from kvstore.storage import keyspace
from kvstore.storage.content_files import FOLDER
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import (
    EngineCorruption,
    EngineError,
    Table,
    first_key_behind_damage,
    salvage_advice,
)
from kvstore.storage.keyspace import ABOVE_ALL, INCOMPLETE_KEY, PART_ROW, log_key, prefix_end
from kvstore.storage.log_format import LOG_NAME, numbered_files
from kvstore.storage.opening import READ_CACHE_BYTES, read_database
from kvstore.storage.rocksdb import OpenMode, RocksEngine
from kvstore.storage.store_check import check_store
from kvstore.system.files import sync_file, sync_folder
from kvstore.system.paths import exists, is_file
from kvstore.system.resources import disk_usage

BATCH_BYTES: Final = 1_048_576

UNKNOWN_SEQUENCE: Final = 1 << 62
"""Placeholder for a slot's last sequence number if that is unknown; above every real number."""

UNREADABLE_ENTRIES_MAX: Final = 4_096
"""Give up the search for the end of a key log after this many unreadable entries."""


class RebuildError(SetupError):
    """The store was not rebuilt, and is as it was; the message says why."""


class OnlyCopyDamaged(SetupError):
    """The cause of a `RebuildError` if the rebuild would lose data that no other node has."""


def rebuild_store(directory: DataDir) -> list[int]:
    """Repair a damaged store, by replacing it with a copy of the data that is still readable.

    Slots that cannot be read completely are marked as damaged, and are later restored from other
    nodes. The rebuild is refused if such a slot has no replica on another node. The error
    then says how to save the readable data with `kvstore dump`.

    The caller must have locked ``directory``.

    Returns:
        The slots that were marked as damaged.

    Raises:
        RebuildError: the rebuild was refused, the damage is beyond repair, or the disk is too full.
    """
    try:
        _check_room(directory.database_path)
        with directory.replace_store() as path:
            _check_logs(directory.database_path, path / "check")
            new = RocksEngine(path)
            try:
                with read_database(directory.database_path, even_lost=True) as old:
                    damaged = _copy_store(old, new, directory.member_id)
                new.close()
            finally:
                with suppress(EngineError):  # it would hide the first error, such as a full disk
                    new.close()
            RocksEngine(path).close()  # opening needs room too: it moves the log into table files
            _link_content(directory.database_path / FOLDER, path / FOLDER)
    except (EngineError, OSError, SetupError) as error:
        raise RebuildError(f"the store was not rebuilt: {error}") from error
    return damaged


def _check_room(database: Path) -> None:
    needed = sum(file.stat().st_size for file in database.iterdir() if is_file(file))
    _, free = disk_usage(database)
    if free < needed:
        raise SetupError(
            f"a new store needs at least {human_bytes(needed)} in addition to the old one, and"
            f" {human_bytes(free)} are free. Make room and start the node again, or replace it"
        )


def _check_logs(database: Path, scratch: Path) -> None:
    """Raise an error if the write-ahead logs of the store in ``database`` are damaged.

    The rebuild opens that store with RocksDB's ``paranoid_checks`` off, to tolerate damaged table
    files. In that mode, RocksDB also skips damaged log records without an error. So this function
    replays the logs on an empty store in ``scratch``, with the checks on. See rule 12 of
    `protocol.md`.
    """
    try:
        lengths = check_store(database)
    except EngineCorruption as error:
        raise SetupError(f"{error}. {salvage_advice(database.parent)}") from error
    RocksEngine(scratch, cache_bytes=READ_CACHE_BYTES).close()
    for number, log in numbered_files(database, LOG_NAME).items():
        copy = scratch / f"{1_000 + number:06}.log"  # newer than the empty store's log
        shutil.copyfile(log, copy)
        if log.name in lengths:
            os.truncate(copy, lengths[log.name])
    RocksEngine(
        scratch, cache_bytes=READ_CACHE_BYTES, access=OpenMode.READ, original=database
    ).close()
    shutil.rmtree(scratch)


def _copy_store(old: RocksEngine, new: RocksEngine, me: NodeId) -> list[int]:
    """Copy all readable data of a damaged store to `new`; return the slots that lost data."""
    try:
        node_rows = old.raw_rows(Table.META, b"", PART_ROW)
        meta = dict(chain(node_rows, old.raw_rows(Table.META, prefix_end(PART_ROW), ABOVE_ALL)))
    except EngineCorruption as error:  # R21: a member must never forget a promise
        raise SetupError(
            f"the promised ballots cannot be read, so this disk is lost: replace the node ({error})"
        ) from error
    meta.pop(keyspace.INDEXED_UP_TO, None)
    rows = {
        keyspace.parse_meta_slot_key(key): decode_row(raw)
        for key, raw in meta.items()
        if key.startswith(keyspace.SLOT_ROW)
    }
    held = {number: row for number, row in rows.items() if row.holds_state}
    damaged = []
    for number, row in held.items():
        marked = _copy_slot(old, new, keyspace.record_prefix(number, row.generation), row, me)
        if marked is None:
            continue
        if row.config.members == (me,):  # R21
            raise OnlyCopyDamaged(
                "it has the only copy of some slots, and cannot read all of their data. `kvstore"
                " dump --data-dir ... --even-lost` saves what is readable, for `kvstore load`"
            )
        meta[keyspace.meta_slot_key(number)] = encode_row(marked)
        damaged.append(number)
    _write(new, Table.META, list(meta.items()))
    return damaged


def _copy_slot(
    old: RocksEngine, new: RocksEngine, prefix: bytes, row: SlotRow, me: NodeId
) -> SlotRow | None:
    """Copy the readable data of one slot to the new store.

    Returns None if everything was readable. Otherwise returns the slot's updated metadata row,
    which marks the slot as damaged.
    """
    has_records = _copy_readable(old, new, Table.RECORDS, prefix)
    has_content = _copy_readable(old, new, Table.CONTENT, prefix)
    has_parts = _copy_readable(old, new, Table.META, PART_ROW + prefix)
    last_entry, has_log = _copy_range(old, new, Table.LOG, prefix, prefix_end(prefix))
    if has_records and has_content and has_parts and has_log:
        return None
    _write(new, Table.RECORDS, [(prefix + INCOMPLETE_KEY, bytes(RECORD_HEAD_BYTES))])
    if has_log:
        return replace(row, damaged=True)
    # The newest entry of the key log gives the slot's position, which must not go backwards.
    # The log of a damaged copy may have a gap from an earlier rebuild, which looks like its end.
    known = 0 if row.damaged else max(keyspace.log_sequence(last_entry), row.long_begin)
    sequence = _sequence_bound(old, prefix, known)
    if sequence:
        entry = encode_entry(LogEntry(*row.established, client=0, number=0, keys=[]))
        _write(new, Table.LOG, [(log_key(prefix, sequence), entry)])
    # A copy is replaced only at its position or above. The bound may be above the position of the
    # present primary, so this promise makes the slot take a new ballot.
    return replace(row, damaged=True, promised=Ballot(row.promised.round + 1, me))


def _copy_readable(old: RocksEngine, new: RocksEngine, table: Table, prefix: bytes) -> bool:
    """Copy the readable rows under ``prefix`` to ``new``; return whether all were readable.

    If there is damage, the rows between the first and the last damaged block are skipped.
    """
    end = prefix_end(prefix)
    last, is_complete = _copy_range(old, new, table, prefix, end)
    if not is_complete:
        rest = first_key_behind_damage(old, table, last or prefix, end)
        if rest:
            _copy_range(old, new, table, rest, end)
    return is_complete


def _copy_range(
    old: RocksEngine, new: RocksEngine, table: Table, begin: bytes, end: bytes
) -> tuple[bytes, bool]:
    """Copy the rows of a key range from ``old`` to ``new``, stopping at the first corruption.

    Return the last key that was copied (empty if none), and whether the whole range was readable.
    """
    rows: list[tuple[bytes, bytes]] = []
    key = b""
    size = 0
    is_complete = True
    try:
        for key, value in old.raw_rows(table, begin, end):
            rows.append((key, value))
            size += len(key) + len(value)
            if size >= BATCH_BYTES:
                _write(new, table, rows)
                rows = []
                size = 0
    except EngineCorruption:
        is_complete = False
    _write(new, table, rows)
    return key, is_complete


def _sequence_bound(old: RocksEngine, prefix: bytes, known: int) -> int:
    """Return an upper bound for the last sequence number in a slot's damaged log.

    If the newest entry is readable, return its number. Otherwise look up the numbers after
    ``known`` one by one, until an entry is certainly absent. An unreadable entry counts as present.

    Args:
        old: The damaged store.
        prefix: The storage key prefix of the slot's data.
        known: A sequence number from which the log's entries are numbered consecutively; 0 if no
            such number is known.

    Returns:
        The bound. `UNKNOWN_SEQUENCE` if the lookups cannot start because ``known`` is 0, or if they
        meet `UNREADABLE_ENTRIES_MAX` unreadable entries.
    """
    with suppress(EngineCorruption), closing(old.cursor(Table.LOG, prefix)) as cursor:
        newest = cursor.last_below(prefix_end(prefix))
        return 0 if newest is None else keyspace.log_sequence(newest[0])
    # The log ends before the first entry that is certainly absent. Bloom filters mostly
    # answer that without the bad block.
    sequence = known
    unreadable = 0
    while known and unreadable < UNREADABLE_ENTRIES_MAX:
        try:
            if old.get(Table.LOG, log_key(prefix, sequence + 1)) is None:
                return sequence
        except EngineCorruption:
            unreadable += 1
        sequence += 1
    return UNKNOWN_SEQUENCE


def _write(engine: RocksEngine, table: Table, rows: list[tuple[bytes, bytes]]) -> None:
    if rows:
        batch = engine.batch()
        batch.change(table, rows)
        try:
            engine.write(batch)
        except EngineError as error:  # callers take an EngineError for damage in the old store
            raise SetupError(f"cannot write the new store: {error}") from error


def _link_content(old: Path, new: Path) -> None:
    """Hard-link the files that hold parts of large values from folder ``old`` into ``new``.

    That is safe because these files never change. They are copied if linking fails.
    """
    if not exists(old):
        return
    new.mkdir(mode=0o700)
    for file in old.iterdir():
        try:
            os.link(file, new / file.name)
        except OSError:  # a file system without hard links
            with file.open("rb") as source, (new / file.name).open("wb") as target:
                shutil.copyfileobj(source, target)
                target.flush()
                sync_file(target.fileno())
    sync_folder(new)
