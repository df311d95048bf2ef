"""A generation of a slot is dropped completely, however large it is, with its pending writes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cluster.replication.store import Damage
from kvstore.storage.engine import Engine, EngineError, Table
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.rocksdb_scans import SKIPPED_KEYS_MAX
from kvstore.storage.tick_store import TickStore

SLOT, OTHER = 7, 8


@pytest.fixture(params=["memory", "rocksdb"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    opened: Engine = MemoryEngine()
    if request.param == "rocksdb":
        opened = RocksEngine(tmp_path / "db", cache_bytes=8 << 20)
    yield opened
    opened.close()


def fill(store: TickStore, slot: int, rows: int) -> None:
    prefix = store.prefix(slot, 0)
    for number in range(rows):
        store.write(prefix + b"%06d" % number, b"v")
        store.apply(prefix, number + 1, b"entry", ())


def rows(engine: Engine, store: TickStore, slot: int) -> tuple[int, int]:
    prefix = store.prefix(slot, 0)
    engine.write(store.finish_batch())
    found = (store.scan(prefix, b"", 10_000), store.log_entries(prefix, 0))
    return len(found[0]), len(found[1])


@pytest.mark.parametrize("count", [0, 3, 2_000])
@pytest.mark.parametrize("flushed", [True, False])
def test_a_drop_removes_the_whole_slot_and_no_other(
    engine: Engine, count: int, flushed: bool
) -> None:
    store = TickStore(engine)
    fill(store, SLOT, count)
    fill(store, OTHER, 2)
    if flushed:
        engine.write(store.finish_batch())
    store.drop(store.prefix(SLOT, 0))
    assert store.read(store.prefix(SLOT, 0) + b"000000") is None
    assert rows(engine, store, SLOT) == (0, 0)
    assert rows(engine, store, OTHER) == (2, 2)


def test_a_scan_of_some_keys_reads_no_others(engine: Engine) -> None:
    store = TickStore(engine)
    prefix = store.prefix(SLOT, 0)
    for key in (b"a", b"b", b"b\xff", b"b\xff\xff", b"c"):
        store.write(prefix + key, b"v")
    assert [key for key, _ in store.scan(prefix, b"b", 9, within=b"b")] == [
        b"b",
        b"b\xff",
        b"b\xff\xff",
    ]
    assert [key for key, _ in store.scan(prefix, b"b\xff", 9, within=b"b\xff\xff")] == [
        b"b\xff",
        b"b\xff\xff",
    ]
    assert store.scan(prefix, b"c", 9, within=b"b") == []


@pytest.mark.parametrize("deleted", [3, 3 * SKIPPED_KEYS_MAX])
def test_a_reverse_scan_passes_deleted_keys_and_stays_in_its_slot(engine, deleted):
    store = TickStore(engine)
    below, prefix, above = (store.prefix(slot, 0) for slot in (SLOT - 1, SLOT, OTHER))
    gone = [b"%s%06d" % (key, number) for key in (b"a", b"c", b"e") for number in range(deleted)]
    for key in (*gone, b"b", b"d"):
        for each in (below, prefix, above):
            store.write(each + key, b"v")
    store.flush()
    for key in gone:
        for each in (below, prefix):
            store.write(each + key, None)

    def keys(begin, limit, **options):
        return [key for key, _ in store.scan(prefix, begin, limit, reverse=True, **options)]

    assert keys(b"", 9) == keys(b"b", 9) == [b"d", b"b"]
    assert keys(b"", 1) == keys(b"", 9, size=1) == keys(b"b\0", 9) == [b"d"]
    assert keys(b"", 9, stop=b"d") == keys(b"b", 9, within=b"b") == [b"b"]
    assert keys(b"", 9, stop=b"b") == keys(b"e", 9) == keys(b"d", 9, stop=b"b") == []


class BadSector(MemoryEngine):
    """An engine that cannot read its disk."""

    def get(self, table: Table, key: bytes) -> bytes | None:
        if table is Table.META:
            return None
        raise EngineError(f"IO error: While pread: Input/output error ({table.name}, {key!r})")

    def scan(self, table: Table, begin: bytes, end: bytes, **options) -> list[tuple[bytes, bytes]]:
        raise EngineError(f"IO error: While pread: Input/output error ({table.name}, {begin!r})")


def test_a_read_error_of_the_disk_counts_as_damage() -> None:
    store = TickStore(BadSector())
    prefix = store.prefix(SLOT, 0)
    with pytest.raises(Damage):
        store.read(prefix + b"k")
    with pytest.raises(Damage):
        store.scan(prefix, b"", 1)
    with pytest.raises(Damage):
        store.log_entries(prefix, 0)
    store.drop(prefix)
    assert store.is_written


def test_a_drop_removes_earlier_writes_of_its_tick_and_keeps_later_ones(engine: Engine) -> None:
    store = TickStore(engine)
    prefix = store.prefix(SLOT, 0)
    fill(store, SLOT, 3)
    engine.write(store.finish_batch())
    store.write(prefix + b"more", b"v")
    store.drop(prefix)
    store.write(prefix + b"again", b"v")
    assert store.read(prefix + b"more") is None
    assert rows(engine, store, SLOT) == (1, 0)


def test_a_drop_removes_a_pending_log_without_records(engine: Engine) -> None:
    store = TickStore(engine)
    prefix = store.prefix(SLOT, 0)
    store.apply(prefix, 1, b"entry", ())
    store.drop(prefix)
    assert rows(engine, store, SLOT) == (0, 0)


def test_a_drop_writes_nothing_before_its_tick_ends(engine: Engine) -> None:
    """All changes of a step must be in the same batch as the drop."""
    store = TickStore(engine)
    prefix = store.prefix(SLOT, 0)
    fill(store, SLOT, 3)
    engine.write(store.finish_batch())
    store.drop(prefix)
    store.drop(store.prefix(OTHER, 1))
    assert engine.get(Table.RECORDS, prefix + b"000000") is not None
    store.set_slot(SLOT, b"row")
    engine.write(store.finish_batch())
    assert engine.get(Table.RECORDS, prefix + b"000000") is None


@pytest.mark.parametrize(
    ("change", "sequences"),
    [
        (lambda store, prefix: store.apply(prefix, 3, b"entry", ()), [1, 2, 3]),
        (lambda store, prefix: store.fill(prefix, (), [(3, b"entry")]), [1, 2, 3]),
        (lambda store, prefix: store.drop_log(prefix, 1, 2), [2]),
        (lambda store, prefix: store.drop(prefix), []),
    ],
)
def test_reading_a_log_writes_the_batch_only_if_that_log_has_changed(engine, change, sequences):
    store = TickStore(engine)
    fill(store, SLOT, 2)
    fill(store, OTHER, 2)
    store.flush()
    prefix = store.prefix(SLOT, 0)
    change(store, prefix)
    assert len(store.log_entries(store.prefix(OTHER, 0), 0)) == 2
    assert store.is_written
    assert [sequence for sequence, _ in store.log_entries(prefix, 0)] == sequences
