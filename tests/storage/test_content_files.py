"""The content of a part lies in a file of its own, and nothing above the store notices."""

import ctypes
import math
import mmap
import os
import resource
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvstore.cluster.large_values import PARTS
from kvstore.cluster.records import RECORD_HEAD_BYTES, encode_record, is_intact
from kvstore.storage.content_files import FOLDER
from kvstore.storage.engine import Engine, EngineError, Table
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.rocksdb import RocksEngine
from kvstore.storage.tick_store import TickStore
from tests.support.waiting import wait_for

PART = PARTS + b"1f.a0-7.00000000"
CONTENT = os.urandom(300_000)
RECORD = encode_record(bytes(20), CONTENT)


def rocks(path: Path) -> RocksEngine:
    return RocksEngine(path / "db", cache_bytes=8 << 20)


@pytest.fixture(params=["memory", "rocksdb"])
def engine(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Engine]:
    opened: Engine = MemoryEngine() if request.param == "memory" else rocks(tmp_path)
    yield opened
    opened.close()


def store_part(store: TickStore, engine: Engine, prefix: bytes, record: bytes = RECORD) -> bytes:
    """Write a part whose content is on the disk already; return the number of its file."""
    content = record[RECORD_HEAD_BYTES:]
    (number,) = engine.files.write([content])
    store.offer_file(PART, number, content)
    store.write(prefix + PART, record)
    store.end_offer(PART)
    return number


def test_every_way_of_reading_returns_the_whole_record(engine: Engine) -> None:
    store = TickStore(engine)
    prefix = store.prefix(7, 0)
    store_part(store, engine, prefix)
    assert store.read(prefix + PART) == RECORD  # before it is written
    engine.write(store.finish_batch())
    assert store.read(prefix + PART) == RECORD
    assert store.scan(prefix, b"", 9, hidden=True) == [(PART, RECORD)]
    assert engine.cursor(Table.CONTENT).read() == (prefix + PART, RECORD)
    assert store.pop_unused_files() == []


def test_the_store_has_the_content_once(tmp_path: Path) -> None:
    engine = rocks(tmp_path)
    store = TickStore(engine)
    number = store_part(store, engine, store.prefix(7, 0))
    engine.write(store.finish_batch())
    (file,) = (tmp_path / "db" / FOLDER).iterdir()
    assert file.name == number.hex()
    assert file.read_bytes() == CONTENT
    logs = b"".join(log.read_bytes() for log in (tmp_path / "db").glob("*.log"))
    assert len(logs) < 10_000
    assert engine.stats().disk_bytes > len(CONTENT)
    engine.close()


@pytest.mark.parametrize("way", ["replaced", "deleted", "dropped", "replaced at once", "no part"])
def test_a_file_without_a_row_is_unused(engine: Engine, way: str) -> None:
    store = TickStore(engine)
    prefix = store.prefix(7, 0)
    if way == "no part":  # the core has refused the operation
        (number,) = engine.files.write([CONTENT])
        store.offer_file(PART, number, CONTENT)
        store.end_offer(PART)
    else:
        number = store_part(store, engine, prefix)
        if way != "replaced at once":
            engine.write(store.finish_batch())
            assert store.pop_unused_files() == []
        if way == "dropped":
            store.drop(prefix)
        else:
            store.write(prefix + PART, None if way == "deleted" else RECORD)
    assert store.pop_unused_files() == [number]
    assert store.pop_unused_files() == []
    expected = RECORD if way.startswith("replaced") else None
    assert store.read(prefix + PART) == expected


def test_a_second_offer_ends_the_first(engine: Engine) -> None:
    store = TickStore(engine)
    (first,) = engine.files.write([CONTENT])
    store.offer_file(PART, first, CONTENT)
    store_part(store, engine, store.prefix(7, 0))
    assert store.pop_unused_files() == [first]


def test_a_part_that_was_offered_with_other_content_keeps_its_own(engine: Engine) -> None:
    store = TickStore(engine)
    prefix = store.prefix(7, 0)
    (number,) = engine.files.write([CONTENT[:-1] + b"?"])
    store.offer_file(PART, number, CONTENT[:-1] + b"?")
    store.write(prefix + PART, RECORD)
    store.end_offer(PART)
    assert store.pop_unused_files() == [number]
    assert store.read(prefix + PART) == RECORD


def test_files_of_an_earlier_run_are_known_as_such(tmp_path: Path) -> None:
    engine = rocks(tmp_path)
    assert engine.files.earlier() == set()
    written = engine.files.write([CONTENT, CONTENT])
    assert engine.files.earlier() == set()
    engine.close()
    again = rocks(tmp_path)
    again.files.write([CONTENT])
    assert again.files.earlier() == set(written)
    assert again.stats().disk_bytes > 3 * len(CONTENT)
    again.files.remove([*written, b"not there"])
    assert again.files.earlier() == set()
    again.close()


@pytest.mark.parametrize("damage", ["missing", "short", "changed"])
def test_a_damaged_file_is_a_damaged_record(tmp_path: Path, damage: str) -> None:
    engine = rocks(tmp_path)
    store = TickStore(engine)
    prefix = store.prefix(7, 0)
    number = store_part(store, engine, prefix)
    engine.write(store.finish_batch())
    file = tmp_path / "db" / FOLDER / number.hex()
    file.write_bytes(CONTENT[:-1] if damage == "short" else CONTENT[:-1] + b"?")
    if damage == "missing":
        file.unlink()
    ((key, record),) = store.scan(prefix, b"", 9, hidden=True)
    assert key == PART
    assert not is_intact(record)
    assert store.read(prefix + PART) == record
    engine.close()


def test_nothing_stays_of_contents_that_do_not_fit(tmp_path: Path) -> None:
    engine = rocks(tmp_path)
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    before = signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    try:
        resource.setrlimit(resource.RLIMIT_FSIZE, (200_000, limits[1]))
        with pytest.raises(EngineError, match="File too large"):
            engine.files.write([CONTENT[:1_000], CONTENT])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, before)
    assert list((tmp_path / "db" / FOLDER).iterdir()) == []
    assert engine.files.size_bytes == 0
    engine.close()


def test_what_is_seldom_read_leaves_the_page_cache(tmp_path: Path) -> None:
    engine = rocks(tmp_path)
    (read,) = engine.files.write([CONTENT])
    if sys.platform != "linux" or not is_cached(tmp_path / "db" / FOLDER / read.hex()):
        pytest.skip("this system does not tell what is in memory")

    def few_are_cached() -> bool:
        written = engine.files.write([CONTENT] * 10, range(10))
        return sum(is_cached(tmp_path / "db" / FOLDER / each.hex()) for each in written) <= 2

    wait_for(few_are_cached, "the kernel drops them, except a few while it is busy")
    engine.close()


def is_cached(path: Path) -> bool:
    """Whether the whole file is in the page cache."""
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY) as mapped:
        address = ctypes.addressof(ctypes.c_char.from_buffer(mapped))
        pages = (ctypes.c_ubyte * math.ceil(len(mapped) / mmap.PAGESIZE))()
        mincore = ctypes.CDLL(None).mincore
        assert mincore(ctypes.c_void_p(address), ctypes.c_size_t(len(mapped)), pages) == 0
    return all(page & 1 for page in pages)
