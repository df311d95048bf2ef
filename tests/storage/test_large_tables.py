"""A get reads a few blocks, however large the filters and indexes of the table files are."""

import sys
from contextlib import closing
from random import Random

import psutil
import pytest

from kvstore.storage.engine import Table
from kvstore.storage.rocksdb import OpenMode, RocksEngine

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="counts the bytes that the process reads"),
]

MIB = 1_048_576
GET_BYTES_MAX = 16_384


def key_of(number):
    return b"%08d" % number


def fill(engine, count):
    """Write keys, and merge them into one file."""
    for first in range(0, count, 10_000):
        batch = engine.batch()
        batch.change(Table.RECORDS, [(key_of(n), b"v") for n in range(first, first + 10_000)])
        engine.write(batch)
        engine._db.flush(True)  # the next write chooses the options by the size of the files
    engine.compact()
    for thread in engine._compactor._threads:
        thread.join()


def bytes_per_get(engine, count):
    keys = [key_of(number) for number in Random(0).sample(range(count), 500)]
    before = psutil.Process().io_counters().read_chars
    assert {engine.get(Table.RECORDS, key) for key in keys} == {b"v"}
    return (psutil.Process().io_counters().read_chars - before) / len(keys)


def test_a_filter_may_take_a_large_part_of_the_cache(tmp_path):
    """By default, this cache would have shards of 512 KiB. The filter has 625 kB."""
    with closing(RocksEngine(tmp_path, cache_bytes=32 * MIB)) as engine:
        fill(engine, 500_000)
        assert bytes_per_get(engine, 500_000) < GET_BYTES_MAX


@pytest.mark.parametrize("first_cache_bytes", [MIB // 8, 32 * MIB], ids=["grown", "existing"])
def test_filters_may_be_larger_than_the_cache(tmp_path, first_cache_bytes):
    with closing(RocksEngine(tmp_path, cache_bytes=first_cache_bytes)) as engine:
        fill(engine, 150_000)
    if first_cache_bytes > MIB:
        with closing(RocksEngine(tmp_path, cache_bytes=MIB // 8)) as engine:
            fill(engine, 0)
    # This engine has the options for small tables, as earlier releases always have.
    with closing(RocksEngine(tmp_path, cache_bytes=MIB // 8, access=OpenMode.READ)) as engine:
        assert bytes_per_get(engine, 150_000) < GET_BYTES_MAX
        keys = [key_of(number) for number in range(150_001)]
        assert engine.get_many(Table.RECORDS, keys) == [b"v"] * 150_000 + [None]
