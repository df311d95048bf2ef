"""The disk space of replaced, deleted and abandoned large values is freed, with a real store."""

import os
from contextlib import suppress
from pathlib import Path

import pytest

import kvstore
from kvstore.cluster import large_values
from kvstore.cluster.large_values import PARTS, UPLOADS
from kvstore.cluster.records import MANIFEST_FORMAT, encode_record, record_version
from kvstore.errors import Unavailable
from kvstore.node import garbage_collection
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import PART_ROW, PREFIX_BYTES, prefix_end
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.tick_store import TickStore
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

MIB = 1_048_576
DATA = os.urandom(12 * MIB)


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(large_values, "READERS_MS", 100)
    monkeypatch.setattr(garbage_collection, "ROUND_S", 0.2)
    monkeypatch.setattr(garbage_collection, "EXISTENCE_CACHE_S", 0.1)
    monkeypatch.setattr(garbage_collection, "RECLAIM_PARTS", 1)


def blob_bytes(directory: Path) -> int:
    size = 0
    for file in (directory / "db").glob("*.blob"):
        with suppress(FileNotFoundError):  # removed since it was listed
            size += file.stat().st_size
    return size


def wait_for_blob_bytes(directory: Path, size: int) -> None:
    wait_for(lambda: blob_bytes(directory) <= size, f"at most {size:,} bytes are left")


def wait_until_given_up(db: kvstore.Client, key: bytes) -> None:
    """Wait until the node has removed the upload record of this key."""
    engine = db._driver.transport._node.engine

    def is_gone() -> bool:
        rows = engine.scan(Table.CONTENT, b"", b"\xff" * PREFIX_BYTES, limit=1_000)
        return not any(
            name.startswith(UPLOADS, PREFIX_BYTES) and key in record for name, record in rows
        )

    wait_for(is_gone, f"the upload of {key!r} is gone")


def test_the_space_of_replaced_and_deleted_large_values_is_freed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with kvstore.open(tmp_path, timeout=60, durability="os") as db:
        db.put("kept", DATA)
        for _ in range(3):
            db.put("replaced", DATA)
        abandoned = db.open("abandoned", "wb")
        abandoned.write(DATA)
        db.put("replaced", "small")
        monkeypatch.setattr(large_values, "ABANDONED_AFTER_MS", 500)
        wait_until_given_up(db, b"abandoned")
        wait_for_blob_bytes(tmp_path, 3 * len(DATA) // 2)  # a third may be garbage
        with pytest.raises(Unavailable, match="abandoned it"):
            abandoned.close()
        assert db.get("kept") == DATA
        db.delete("kept")
        wait_for_blob_bytes(tmp_path, 0)


def test_unreadable_records_are_kept_and_do_not_stop_the_collection(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with kvstore.open(tmp_path, timeout=60, durability="os") as db:
        db.put("damaged manifest", DATA)
        db.put("damaged upload", DATA)
        for number in range(4):
            db.put(f"deleted{number}", DATA)
    engine = RocksEngine(tmp_path / "db")
    rows = engine.scan(Table.CONTENT, b"", b"\xff" * PREFIX_BYTES, limit=1_000)
    batch = engine.batch()
    for key, record in rows:
        if key.startswith(UPLOADS, PREFIX_BYTES) and b"damaged upload" in record:
            batch.put(Table.CONTENT, key, record[:-1] + b"?")
    prefix, part = next((k[:PREFIX_BYTES], r) for k, r in rows if k.startswith(PARTS, PREFIX_BYTES))
    odd = prefix + PARTS + b"odd"
    batch.put(Table.CONTENT, odd, part)
    batch.put(Table.META, PART_ROW + odd, b"")
    for key, record in engine.scan(Table.RECORDS, b"", b"\xff" * PREFIX_BYTES, limit=1_000):
        if key.endswith(b"damaged manifest"):
            damaged = encode_record(record_version(record), b"\xc1", record_format=MANIFEST_FORMAT)
            batch.put(Table.RECORDS, key, damaged)
    engine.write(batch)
    engine.close()
    with kvstore.open(tmp_path, timeout=60, durability="os") as db:
        db.delete_many(f"deleted{number}" for number in range(4))
        wait_for_blob_bytes(tmp_path, 7 * len(DATA) // 2)
        db.put("still", "here")
    assert sum("unreadable record" in str(record.msg) for record in caplog.records) == 3
    engine = RocksEngine(tmp_path / "db")
    assert engine.get(Table.CONTENT, odd) == part
    engine.close()


def test_garbage_behind_many_live_uploads_is_found(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(garbage_collection, "UPLOADS_PER_STEP", 1)
    with kvstore.open(tmp_path, timeout=60, durability="os") as db:
        for number in range(4):
            db.put(f"{{slot}}{number}", DATA)
        for number in range(1, 4):
            db.delete(f"{{slot}}{number}")
        wait_for_blob_bytes(tmp_path, 2 * len(DATA))
        assert db.get("{slot}0") == DATA


@pytest.mark.parametrize("sees_the_delete", [True, False])
def test_an_idle_node_reads_nothing_again_and_still_finds_orphans(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sees_the_delete: bool
) -> None:
    monkeypatch.setattr(garbage_collection, "IDLE_PARTS_PER_S", 1e-9)
    collection, looks, reads = garbage_collection.GarbageCollection, [], []
    look_at = collection._check_slot
    monkeypatch.setattr(collection, "_check_slot", lambda me, n: looks.append(n) or look_at(me, n))
    with kvstore.open(tmp_path, timeout=60, durability="os") as db:
        for key in ("kept", "deleted"):
            db.put(key, DATA[: 2 * MIB])
        node = db._driver.transport._node
        for name in ("_check_uploads", "_check_parts"):
            read = getattr(collection, name)
            monkeypatch.setattr(
                collection, name, lambda me, slot, read=read: reads.append(1) or read(me, slot)
            )

        def rests_for_five_rounds() -> bool:
            if reads:
                reads.clear()
                looks.clear()
            return looks.count(0) > 5

        def parts() -> int:
            return len(node.engine.scan(Table.META, PART_ROW, prefix_end(PART_ROW), limit=99))

        wait_for(rests_for_five_rounds, "nothing is read any more")
        before = parts()
        if not sees_the_delete:  # as a node without a copy of the key's slot
            unchanging = property(lambda _: 0, lambda *_: None)
            monkeypatch.setattr(TickStore, "hidden_removed_total", unchanging, raising=False)
            monkeypatch.setattr(garbage_collection, "IDLE_PARTS_PER_S", 10)
        db.delete("deleted")
        wait_for(lambda: parts() == before // 2, "the parts of one value are gone")
        assert db.get("kept") == DATA[: 2 * MIB]
