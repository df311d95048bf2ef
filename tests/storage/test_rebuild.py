"""Rule 21: a store with a damaged table file is rebuilt from what is readable."""

import os
import shutil
from contextlib import closing
from itertools import count
from pathlib import Path
from random import Random

import pytest

from kvstore.cluster.ballot import NO_POSITION, Ballot
from kvstore.cluster.records import is_intact
from kvstore.cluster.replication.slot import SLOT_ROW_FORMAT, SlotRow, encode_row
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.node.recovery import stored_slots
from kvstore.storage import keyspace, rebuild
from kvstore.storage.content_files import make_reference
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import Table, TableDamage
from kvstore.storage.keyspace import ABOVE_ALL, INCOMPLETE_KEY, log_key, record_prefix
from kvstore.storage.opening import read_store
from kvstore.storage.rebuild import UNKNOWN_SEQUENCE, RebuildError, rebuild_store
from kvstore.storage.rocksdb import RocksEngine
from tests.support.disks import copy_open_store, flip_in_tables, small_disk

SLOTS = (0, 1, 2)
ROWS = 30
BALLOT = Ballot(3, 7)


def noise(*seed):
    """Bytes that do not compress, so that they can be found in a table file."""
    return Random(repr(seed)).randbytes(1_000)


def key(slot, number):
    return record_prefix(slot, 0) + b"k%02d" % number


def row(*members, generation=0):
    config = SlotConfig((members,))
    return encode_row(
        SlotRow(SLOT_ROW_FORMAT, generation, True, BALLOT, BALLOT, config, (), NO_POSITION)
    )


def opened(directory):
    return closing(RocksEngine(directory.database_path, cache_bytes=8 << 20))


def write(directory, **tables):
    """Write rows, and move them into new table files."""
    with opened(directory) as engine:
        batch = engine.batch()
        for name, rows in tables.items():
            batch.change(Table[name.upper()], rows.items())
        engine.write(batch)
    with opened(directory):
        pass


RECORDS = {key(slot, n): noise("record", slot, n) for slot in SLOTS for n in range(ROWS)}
LOG = {
    log_key(record_prefix(slot, 0), n): noise("entry", slot, n)
    for slot in SLOTS
    for n in range(1, ROWS + 1)
}


def fill(path):
    directory = DataDir.open(path)
    with opened(directory) as engine:
        keyspace.claim_store(engine, directory.member_id, fresh=True)
    directory.mark_formatted()
    meta = {keyspace.meta_slot_key(slot): row(directory.member_id, 7, 8) for slot in SLOTS}
    write(directory, records=RECORDS, log=LOG, meta=meta | {keyspace.TOKENS: noise("tokens")})
    return directory


@pytest.fixture(scope="module")
def template(tmp_path_factory):
    with fill(tmp_path_factory.mktemp("rebuild") / "node") as directory:
        return directory.path


@pytest.fixture
def directory(template, tmp_path):
    with DataDir.open(shutil.copytree(template, tmp_path / "node")) as directory:
        yield directory


def damage(directory, *seed):
    flip_in_tables(directory.database_path, noise(*seed))


def read(directory, table):
    with opened(directory) as engine:
        return dict(engine.scan(table, b"", ABOVE_ALL, limit=1_000))


def slots(directory):
    with opened(directory) as engine:
        return {number: (row, sequence) for number, row, sequence in stored_slots(engine)}


def files(database):
    return {file.name: file.read_bytes() for file in database.iterdir()}


def names(path):
    return {each.name for each in path.iterdir()} - {"IDENTITY", "LOCK", "PID"}


def assert_refused(directory, reason):
    before = files(directory.database_path)
    with pytest.raises(RebuildError, match=reason):
        rebuild_store(directory)
    assert files(directory.database_path) == before
    assert names(directory.path) == {"db"}


@pytest.mark.long
def test_a_bad_block_costs_one_slot_and_no_older_value_reappears(directory):
    newer = {key(1, n): noise("newer", n) for n in range(ROWS)} | {key(1, 2): None}
    write(directory, records=newer)
    damage(directory, "newer", 15)
    before = files(directory.database_path)
    assert rebuild_store(directory) == [1]
    found = read(directory, Table.RECORDS)
    assert not is_intact(found.pop(record_prefix(1, 0) + INCOMPLETE_KEY))
    assert found.items() <= (RECORDS | newer).items()
    assert RECORDS.keys() - found.keys() <= {key(1, n) for n in (2, *range(10, 21))}
    assert read(directory, Table.LOG) == LOG
    states = {n: (row.damaged, row.promised, at) for n, (row, at) in slots(directory).items()}
    assert states == {n: (n == 1, BALLOT, ROWS) for n in SLOTS}
    (kept,) = directory.damaged_stores()
    assert files(kept / "db") == before
    with read_store(kept, even_lost=True) as old:
        assert old.get(Table.RECORDS, key(1, ROWS - 1)) == newer[key(1, ROWS - 1)]


@pytest.mark.long
def test_a_bad_block_in_a_replaced_copy_stops_writes_but_costs_no_slot(directory):
    damage(directory, "record", 1, 15)
    with opened(directory) as engine:
        batch = engine.batch()
        batch.delete_range(Table.RECORDS, record_prefix(1, 0), record_prefix(1, 1))
        batch.put(Table.META, keyspace.meta_slot_key(1), row(7, 8, 9, generation=1))
        engine.write(batch)
        engine._db.compact_range(None, None)
        batch = engine.batch()
        batch.put(Table.RECORDS, key(0, 0), b"")
        with pytest.raises(TableDamage):
            engine.write(batch)
    assert rebuild_store(directory) == []
    assert len(read(directory, Table.RECORDS)) == 2 * ROWS


@pytest.mark.parametrize("entry", [1, 15, ROWS])
def test_an_unreadable_key_log_never_lowers_a_position(directory, entry):
    damage(directory, "entry", 1, entry)
    damaged = rebuild_store(directory)
    assert 1 in damaged
    for number, (row, sequence) in slots(directory).items():
        assert sequence == ROWS
        assert row.damaged == (row.promised > BALLOT) == (number in damaged)


@pytest.mark.long
def test_a_second_rebuild_does_not_take_the_gap_of_the_first_for_the_end_of_the_log(directory):
    damage(directory, "entry", 1, ROWS)
    rebuild_store(directory)
    *_, below_gap, _ = (name for name in read(directory, Table.LOG) if name < record_prefix(2, 0))
    damage(directory, "entry", 1, keyspace.log_sequence(below_gap))
    rebuild_store(directory)
    assert slots(directory)[1][1] >= ROWS


@pytest.mark.long
def test_a_table_file_that_cannot_be_opened_costs_its_slots(directory):
    before = set(directory.database_path.glob("*.sst"))
    write(directory, log={log_key(record_prefix(2, 0), n): b"" for n in range(1, 40)})
    (table,) = set(directory.database_path.glob("*.sst")) - before
    table.write_bytes(table.read_bytes()[:-8] + bytes(8))
    with pytest.raises(TableDamage), opened(directory):
        pass
    assert 2 in rebuild_store(directory)
    assert slots(directory)[2][1] == UNKNOWN_SEQUENCE
    assert read(directory, Table.RECORDS).items() >= RECORDS.items()


@pytest.mark.long
def test_a_damaged_index_of_expiry_times_is_built_again(directory):
    write(directory, expiry={key(1, 1): noise("index")}, meta={keyspace.INDEXED_UP_TO: ABOVE_ALL})
    damage(directory, "index")
    assert rebuild_store(directory) == []
    assert read(directory, Table.EXPIRY) == {}
    assert keyspace.INDEXED_UP_TO not in read(directory, Table.META)


def test_large_values_and_writes_in_the_log_outlive_the_old_store(directory):
    with opened(directory) as engine:
        (number,) = engine.files.write([b"content"])
        batch = engine.batch()
        batch.put(Table.CONTENT, key(0, 0), make_reference(number, b"head "))
        batch.put(Table.META, keyspace.PART_ROW + key(0, 0), number)
        engine.write(batch)
    assert rebuild_store(directory) == []
    shutil.rmtree(*directory.damaged_stores())
    assert read(directory, Table.CONTENT) == {key(0, 0): b"head content"}
    assert read(directory, Table.META)[keyspace.PART_ROW + key(0, 0)] == number


def test_unreadable_promises_are_a_lost_disk(directory):
    damage(directory, "tokens")  # in the same block
    assert_refused(directory, "promised ballots cannot be read")


@pytest.mark.parametrize("is_cut", [False, True])
def test_a_damaged_write_ahead_log_is_a_lost_disk(directory, tmp_path, is_cut):
    with opened(directory) as engine:
        batch = engine.batch()
        batch.put(Table.RECORDS, key(0, 0), noise("logged"))
        engine.write(batch)
        engine.sync_and_mark()
        killed = files(copy_open_store(directory.database_path, tmp_path / "killed"))
    shutil.rmtree(directory.database_path)
    directory.database_path.mkdir()
    for name, content in killed.items():
        wrong = b"" if is_cut else noise("wrong")
        (directory.database_path / name).write_bytes(content.replace(noise("logged"), wrong))
    assert_refused(directory, "synced writes" if is_cut else "checksum mismatch")


def test_a_truncated_manifest_is_a_lost_disk(directory):
    with opened(directory) as engine:
        batch = engine.batch()
        batch.put(Table.RECORDS, key(0, 0), noise("newest"))
        engine.write(batch)
    manifest = max(directory.database_path.glob("MANIFEST-*"))
    manifest.write_bytes(manifest.read_bytes()[:-100])
    assert_refused(directory, "synced writes are lost")


@pytest.mark.parametrize("kind", ["record", "entry", "content", "part"])
def test_the_only_copy_of_a_slot_is_not_rebuilt_if_any_of_it_is_unreadable(directory, kind):
    parts = {keyspace.PART_ROW + key(1, n): noise("part", 1, n) for n in range(ROWS)}
    write(
        directory,
        meta={keyspace.meta_slot_key(1): row(directory.member_id)} | parts,
        content={key(1, 15): noise("content", 1, 15)},
    )
    damage(directory, kind, 1, 15)
    assert_refused(directory, "only copy")


def test_a_missing_table_file_of_the_only_copy_is_not_taken_for_an_empty_one(directory):
    write(directory, meta={keyspace.meta_slot_key(1): row(directory.member_id)})
    for table in directory.database_path.glob("*.sst"):
        if noise("record", 1, 15)[100:132] in table.read_bytes():
            table.unlink()
    assert_refused(directory, "not rebuilt")


@pytest.mark.long
def test_an_only_copy_that_is_readable_does_not_prevent_a_rebuild(directory):
    write(directory, meta={keyspace.meta_slot_key(2): row(directory.member_id)})
    damage(directory, "record", 1, 15)
    assert rebuild_store(directory) == [1]
    assert all(key(2, n) in read(directory, Table.RECORDS) for n in (0, ROWS - 1))


def test_a_disk_without_room_is_not_filled(directory, monkeypatch):
    monkeypatch.setattr(rebuild, "disk_usage", lambda path: (1 << 30, 1_000))
    assert_refused(directory, "Make room")


@pytest.mark.long
def test_a_disk_that_fills_up_at_any_step_keeps_the_old_store(template, tmp_path, monkeypatch):
    monkeypatch.setattr(rebuild, "_check_room", lambda database: None)
    with small_disk(tmp_path / "disk", 256 << 20) as is_small:
        if not is_small:
            pytest.skip("a small disk needs root")
        with DataDir.open(shutil.copytree(template, tmp_path / "disk/node")) as directory:
            damage(directory, "record", 1, 15)
            before, refusals = files(directory.database_path), 0
            with (tmp_path / "disk/ballast").open("wb") as ballast:
                room = os.statvfs(directory.path)
                size = room.f_bavail * room.f_frsize
                os.posix_fallocate(ballast.fileno(), 0, size)
                while not directory.damaged_stores():
                    try:
                        rebuild_store(directory)
                    except RebuildError:
                        refusals += 1
                        assert files(directory.database_path) == before
                        assert names(directory.path) == {"db"}
                        ballast.truncate(size - 8_192 * refusals**2)
            assert refusals > 3
            assert read(directory, Table.LOG) == LOG


@pytest.mark.long
def test_a_crash_at_any_step_leaves_the_old_store_or_the_whole_new_one(
    directory, tmp_path, monkeypatch
):
    damage(directory, "record", 1, 15)
    before = files(directory.database_path)
    crashes, numbers = [], count()

    def crashing(step):
        def call(*arguments):
            crashes.append(copy_open_store(directory.path, tmp_path / f"crash{next(numbers)}"))
            return step(*arguments)

        return call

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", crashing(Path.rename))
        patch.setattr(rebuild, "_write", crashing(rebuild._write))
        rebuild_store(directory)
    rebuilt, finished = read(directory, Table.RECORDS), 0
    for path in crashes:
        with DataDir.open(path) as restarted:
            assert not names(path) & {"db.partial", "db.rebuilt"}
            if (path / "damaged-1/db").exists():
                finished += 1
                assert files(path / "damaged-1/db") == before
            else:
                assert files(restarted.database_path) == before
                assert rebuild_store(restarted) == [1]
            assert read(restarted, Table.RECORDS) == rebuilt
    assert 0 < finished < len(crashes)
