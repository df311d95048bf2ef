"""The ordered index never hides or invents a key."""

import inspect
from array import array
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from textwrap import dedent
from unittest.mock import Mock, patch

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)
from msgspec.structs import replace

from kvstore.cluster.operations import Scan
from kvstore.cluster.records import INCOMPLETE_KEY, VERSION_BYTES, encode_record
from kvstore.cluster.replication import indexed
from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.groups import Groups
from kvstore.cluster.replication.merge import read_merged
from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.replication.store import STEP_WAIT_US, KeyQuery
from kvstore.storage import ordered_index
from kvstore.storage.datadir import DataDir
from kvstore.storage.engine import EngineError, Table
from kvstore.storage.keyspace import ABOVE_ALL, meta_slot_key, prefix_end, record_prefix
from kvstore.storage.memory import MemoryEngine
from kvstore.storage.opening import open_on_disk
from kvstore.storage.ordered_index import IndexState, OrderedIndex
from kvstore.storage.rebuild import rebuild_store
from kvstore.storage.rocksdb import RocksBatch, RocksEngine
from kvstore.storage.tick_store import TickStore
from tests.simulation.checkers.ordered_index import check_ordered_index
from tests.simulation.runtime.process_loop import Violation
from tests.storage.test_rebuild import row
from tests.support.cold_store import make_cold

MIB = 1 << 20
SLOTS = range(6)
KEYS = [bytes([letter]) + end for letter in b"abcdef" for end in (b"", b"\0", b"\xff")]
"""Few keys, some with no possible key between them, so that ranges often touch."""
BOUNDS = [b"\0", *KEYS, b"z"]
GROUPS = [SLOTS, SLOTS[1:], SLOTS[:3], SLOTS[3:], SLOTS[2:4], ()]
NOW_MS = 2
EXPIRED = encode_record(bytes(VERSION_BYTES), b"", expires_at_ms=NOW_MS - 1)
RECORDS = [encode_record(bytes(VERSION_BYTES), bytes(size)) for size in range(30)]

randoms = st.integers(0, 2**32).map(Random)


def scan_of(start=b"\0", stop=b"z", limit=100, *, values=True, **options):
    return Scan(0, b"", b"", -limit, values=values, start=start, stop=stop, **options)


def merged(store, slots, op):
    ctx = Context(1, store)
    ctx.unix_ms = NOW_MS
    table = [None] * (max([slot.number for slot in slots], default=0) + 1)
    for slot in slots:
        slot.role = Primary(slot.promised, slot.position, slot.config, now_ms=0)
        slot.role.serving = True
        table[slot.number] = slot
    op = replace(op, slots=array("H", [slot.number for slot in slots]).tobytes())
    page, served = read_merged(Groups(table, (), ctx), op, ctx)
    return page.keys, page.records, page.more, [slot.number for slot in served.slots]


class WrongPage(AssertionError):
    pass


class Walk(RuleBasedStateMachine):
    """Changes rows in every way, and then compares pages with and without the index."""

    def __init__(self):
        super().__init__()
        self.cleanup = ExitStack()
        self.cleanup.enter_context(patch.object(ordered_index, "ROWS_PER_SLOT_MAX", 3))
        self.generations = [0] * len(SLOTS)
        self.group = SLOTS
        self.rng = Random(0)

    def use(self, engine):
        self.engine = engine
        self.store = TickStore(engine)
        self.unindexed = TickStore(engine)
        self.unindexed.index = lambda: Mock(short_pages=0, first_keys=Mock(return_value=None))

    def teardown(self):
        self.engine.close()
        self.cleanup.close()

    def prefix(self, slot):
        return record_prefix(slot, self.generations[slot])

    def slots(self, numbers):
        return [Slot(number, self.prefix(number)) for number in numbers]

    def changes(self, rng):
        """Yield a prefix, a key and a record or None. A key may come several times."""
        for key in rng.choices(KEYS, k=rng.randint(1, 12)):
            record = rng.choice([EXPIRED, *RECORDS]) if rng.random() < 0.65 else None
            yield self.prefix(KEYS.index(key) % len(SLOTS)), key, record

    def add_changes(self, batch, rng, table=Table.RECORDS):
        for prefix, key, record in self.changes(rng):
            if record is None:
                batch.delete(table, prefix + key)
            else:
                batch.put(table, prefix + key, record)
        return batch

    @initialize(rng=randoms)
    def begin_with_an_index_mostly(self, rng):
        self.write_a_batch(rng)
        self.work_on_the_index(steps=rng.choice([0, 40, 40]), rows=1)

    @invariant()
    def pages_are_the_same(self):
        rng = self.rng
        for _ in range(5):
            slots = self.slots(self.group if rng.random() < 0.8 else rng.choice(GROUPS))
            bounds = rng.choices(BOUNDS, k=2)
            op = scan_of(
                *rng.choice([bounds, sorted(bounds), sorted(bounds), ()]),
                limit=rng.choice([1, 2, 5, 100]),
                values=rng.random() < 0.7,
                reverse=rng.random() < 0.5,
                bytes_max=rng.choice([0, 0, 0, 100]),
            )
            found = merged(self.store, slots, op)
            self.store.flush()
            if found != (expected := merged(self.unindexed, slots, op)):
                raise WrongPage(f"{op}: {found} instead of {expected}")
        check_ordered_index(self.engine)

    @rule(rng=randoms)
    def write_buffered(self, rng):
        self.rng = rng
        for prefix, key, record in self.changes(rng):
            if rng.random() < 0.5:
                self.store.write(prefix + key, record)
            else:
                self.store.apply(prefix, 1, b"entry", [(key, record)])

    @rule(rng=randoms)
    def write_a_batch(self, rng):
        batch = self.add_changes(self.engine.batch(), rng)
        self.engine.write(self.add_changes(batch, rng, Table.CONTENT))

    @rule(rng=randoms)
    def discard_a_batch(self, rng):
        self.write_buffered(rng)
        self.store.finish_batch()

    @rule(rng=randoms)
    def empty_a_slot_between_writes(self, rng):
        batch = self.add_changes(self.engine.batch(), rng)
        prefix = self.prefix(rng.choice(SLOTS))
        batch.delete_range(Table.RECORDS, prefix, prefix_end(prefix))
        self.engine.write(self.add_changes(batch, rng))

    @rule(rng=randoms, is_abandoned=st.booleans())
    def copy_a_slot(self, rng, is_abandoned):
        slot = rng.choice(SLOTS)
        old = self.prefix(slot)
        new = record_prefix(slot, self.generations[slot] + 1)
        self.store.fill(new, [(key, r) for at, key, r in self.changes(rng) if at == old], [])
        self.pages_are_the_same()
        self.store.drop(new if is_abandoned else old)
        self.generations[slot] += not is_abandoned

    @rule(rng=randoms)
    def mark_copies_as_incomplete_and_repair_them(self, rng):
        slots = rng.sample(SLOTS, 2)
        for record in (b"wrong checksum", None):
            for slot in slots:
                self.store.write(self.prefix(slot) + INCOMPLETE_KEY, record)
                self.pages_are_the_same()

    @rule(group=st.sampled_from(GROUPS[:-1]))
    def change_primaries(self, group):
        self.group = group

    @rule(steps=st.sampled_from([1, 2, 3, 40]), rows=st.sampled_from([1, 3]))
    def work_on_the_index(self, steps, rows):
        index = self.engine.index
        for _ in range(steps):
            if index.state is IndexState.DISCARDED:
                index.clear()
            elif index.state is IndexState.ABSENT:
                index.start()
            elif index.state is IndexState.BUILDING:
                index.build(rows, MIB)
            elif index.needs_sweep:
                index.sweep(rows)

    @rule(rng=randoms)
    def discard_the_index_sometimes(self, rng):
        if rng.random() < 0.3:
            self.engine.index.discard()
            self.write_a_batch(rng)
            self.work_on_the_index(steps=rng.choice([0, 40]), rows=3)


class MemoryWalk(Walk):
    def __init__(self):
        super().__init__()
        self.use(MemoryEngine())

    @rule(keep=st.integers(0, 3))
    def crash(self, keep):
        self.engine.crash(keep=keep)


class RocksWalk(Walk):
    def __init__(self):
        super().__init__()
        path = Path(self.cleanup.enter_context(TemporaryDirectory()))
        self.directory = self.cleanup.enter_context(DataDir.open(path / "node"))
        self.may_reopen = True
        """Only once in a walk, because it takes as long as all other steps."""
        self.use(open_on_disk(self.directory, 8 * MIB))

    @rule()
    def flush_and_compact(self):
        self.engine.flush()
        for table in (Table.RECORDS, Table.ORDERED_INDEX):
            self.engine._tables[table].compact_range(None, None)

    @precondition(lambda self: self.may_reopen)
    @rule(rng=randoms)
    def fail_to_write_and_restart(self, rng):
        self.may_reopen = False
        failing = Mock(wraps=self.engine._db, write=Mock(side_effect=Exception("IO error")))
        for _ in range(2):  # the second batch is refused before it reaches RocksDB
            with patch.object(self.engine, "_db", failing), pytest.raises(EngineError):
                self.engine.write(self.add_changes(self.engine.batch(), rng))
            self.pages_are_the_same()
        self.engine.close()
        self.use(open_on_disk(self.directory, 8 * MIB))

    @precondition(lambda self: self.may_reopen)
    @rule()
    def rebuild(self):
        self.may_reopen = False
        batch = self.engine.batch()
        for slot, generation in enumerate(self.generations):
            batch.put(Table.META, meta_slot_key(slot), row(7, 8, generation=generation))
        self.engine.write(batch)
        self.engine.close()
        rebuild_store(self.directory)
        self.use(open_on_disk(self.directory, 8 * MIB))

    @rule(rng=randoms)
    def write_while_another_thread_reads(self, rng):
        def read(reverse):
            query = KeyQuery({*map(self.prefix, SLOTS)}, b"\0", b"z", 100, reverse)
            keys = self.store.written_index.first_keys(query, is_shared=True) or []
            return reverse, [key[len(A) :] for key in keys]

        with ThreadPoolExecutor(1) as thread:
            during = thread.map(read, 5 * [False, True])
            self.write_buffered(rng)
            self.pages_are_the_same()
            assert all(keys == sorted(keys, reverse=reverse) for reverse, keys in during)


@pytest.mark.long
@pytest.mark.parametrize(("walk", "share"), [(MemoryWalk, 1 / 5), (RocksWalk, 1 / 30)])
def test_pages_are_the_same_with_and_without_the_index(walk, share):
    examples = max(10, int(share * settings().max_examples))
    run_state_machine_as_test(walk, settings=settings(max_examples=examples))


PLANTS = {
    "lost delete": (ordered_index._rows_of, 'None if record is None else b""', 'b""'),
    "deletes last": (ordered_index._rows_of, "itemgetter(0))", "lambda row: row[1] is None)"),
    "zeros not escaped": (ordered_index._escaped, r'b"\0\xff"', r'b"\0"'),
    "rows of other slots": (OrderedIndex._first_rows, "row[_PREFIX] in prefixes", "True"),
    "gives up silently": (OrderedIndex._first_rows, "next(rows, None) is None", "True"),
    "sweep of a used prefix": (OrderedIndex.sweep, " if record is None]", "]"),
    "clear keeps rows": (OrderedIndex.clear, "_TABLE, ABOVE_ALL,", "_TABLE, INDEX_PROGRESS,"),
    "row without record": (indexed.read_indexed, "None in records", "False"),
    "buffered writes": (TickStore.index, "self.flush()", ""),
    "crash": (MemoryEngine.crash, "self.index = self._load_index()", ""),
    "single delete": (RocksBatch.delete, "[(key, None)]", "[]"),
    "other table": (RocksEngine.write, "if table is _RECORDS for", "for"),
}
"""A function, a part of its source, and the wrong text that replaces that part."""


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.parametrize("name", PLANTS)
def test_the_walk_finds_a_planted_bug(name, monkeypatch):
    method, right, wrong = PLANTS[name]
    source = dedent(inspect.getsource(method))
    assert source.count(right) == 1
    planted = {}
    source = "from __future__ import annotations\n" + source.replace(right, wrong)
    exec(source, method.__globals__, planted)
    monkeypatch.setattr(method, "__code__", planted[method.__name__].__code__)
    walk = RocksWalk if method.__module__ == RocksEngine.__module__ else MemoryWalk
    search = settings(
        settings.get_profile("thorough"), phases=[Phase.generate], report_multiple_bugs=False
    )
    with pytest.raises((WrongPage, Violation, TypeError)):  # the last for a record that is None
        run_state_machine_as_test(walk, settings=search)


@pytest.fixture(params=["memory", "rocksdb"])
def engine(request, tmp_path):
    with closing(MemoryEngine() if request.param == "memory" else RocksEngine(tmp_path)) as opened:
        yield opened


A = record_prefix(0, 0)
B = record_prefix(1, 0)


def write(engine, keys, record=RECORDS[0], table=Table.RECORDS):
    batch = engine.batch()
    batch.change(table, [(key, record) for key in keys])
    engine.write(batch)


def build(engine):
    if engine.index.state is IndexState.DISCARDED:
        engine.index.clear()
    if engine.index.state is IndexState.ABSENT:
        engine.index.start()
    while engine.index.state is IndexState.BUILDING:
        engine.index.build(10_000, MIB)


def first_keys(engine, count=5, *, reverse=False, is_shared=False):
    query = KeyQuery({A}, b"\0", b"\xff", count, reverse)
    return engine.index.first_keys(query, is_shared=is_shared)


def test_a_short_page_needs_no_seek_in_the_slots_and_a_long_one_does(engine):
    write(engine, [record_prefix(s, 0) + b"%d%d" % (n, s) for s in SLOTS for n in range(3)])
    build(engine)
    store = TickStore(engine)
    slots = [Slot(n, record_prefix(n, 0)) for n in SLOTS]
    with patch.object(store, "reader", wraps=store.reader) as reader:
        merged(store, slots, scan_of(limit=12))
        merged(store, slots, scan_of(start=b"1", limit=1_000, reverse=True))
        assert not reader.called
        merged(store, slots, scan_of(limit=13))
        assert reader.called


def test_a_page_gives_up_among_the_keys_of_another_slot(engine):
    write(engine, [A + b"z", *(B + b"{tag}%d" % n for n in range(100)), A + b"\xfe"])
    build(engine)
    assert first_keys(engine, 1) == [A + b"z"]
    assert first_keys(engine, 2) is None


def test_a_page_of_large_values_reads_little_more_than_it_returns(engine):
    large = encode_record(bytes(VERSION_BYTES), bytes(10_000))
    write(engine, [record_prefix(n % 50, 0) + b"%03d" % n for n in range(100)], large)
    build(engine)
    prefixes = {record_prefix(n, 0) for n in range(50)}
    found = indexed.read_indexed(prefixes, scan_of(bytes_max=95_000), TickStore(engine))
    assert (len(found.keys), found.more) == (10, True)
    assert found.read_bytes < 120_000


def test_a_page_ends_after_it_has_waited_for_the_disk(engine):
    write(engine, [record_prefix(n, 0) + b"%03d" % n for n in range(50)])
    build(engine)
    store = TickStore(engine)
    make_cold(store, STEP_WAIT_US // 5)
    found = indexed.read_indexed({record_prefix(n, 0) for n in range(50)}, scan_of(), store)
    assert (len(found.keys), found.more) == (2 * indexed.FIRST_GETS, True)


@pytest.mark.parametrize("reverse", [False, True])
def test_a_page_crosses_many_deleted_keys(tmp_path, reverse):
    keys = [A + b"%04d" % n for n in range(3_000)]
    kept = keys[500::1_000]
    with closing(RocksEngine(tmp_path)) as engine:
        build(engine)
        write(engine, keys)
        write(engine, set(keys) - set(kept), None)
        assert first_keys(engine, reverse=reverse, is_shared=True) is None
        assert first_keys(engine, reverse=reverse) == sorted(kept, reverse=reverse)
        write(engine, [keys[1_000]])  # into a range that is cached as empty
        assert first_keys(engine, reverse=reverse) == sorted([*kept, keys[1_000]], reverse=reverse)


def test_a_page_gives_up_after_a_few_runs_of_deleted_keys(tmp_path):
    keys = [A + b"%04d" % n for n in range(2_000)]
    with closing(RocksEngine(tmp_path)) as engine:
        build(engine)
        write(engine, keys)
        write(engine, set(keys) - set(keys[::250]), None)
        assert first_keys(engine, 3, reverse=True) == keys[::250][:-4:-1]
        assert first_keys(engine, 8, reverse=True) is None


def test_a_read_on_another_thread_does_not_use_an_index_that_is_cleared_meanwhile(engine):
    def keys_after_a_new_build(*arguments, **options):
        engine.index.discard()
        engine.index.clear()
        found = [*keys(*arguments, **options)]
        build(engine)
        yield from found

    write(engine, [A + b"a"])
    build(engine)
    keys = engine.keys
    engine.keys = keys_after_a_new_build
    assert first_keys(engine, is_shared=True) is None


def test_the_build_and_the_sweep_continue_after_a_restart(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        write(engine, [A + b"a", A + b"b", B + b"c"])
        engine.index.start()
        engine.index.build(1, MIB)
        store = TickStore(engine)
        store.drop(A)
        store.flush()
    with closing(RocksEngine(tmp_path)) as engine:
        assert (engine.index.state, engine.index.built_up_to) == (IndexState.BUILDING, A + b"a\0")
        build(engine)
        assert first_keys(engine) == [A + b"a"]
        engine.index.sweep(100)
    with closing(RocksEngine(tmp_path)) as engine:
        assert first_keys(engine) == []
        assert not engine.index.needs_sweep


def test_a_write_without_rows_between_two_starts_discards_the_index(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        write(engine, [A + b"a", A + b"b"])
        build(engine)
    with closing(RocksEngine(tmp_path)) as engine:
        assert first_keys(engine) == [A + b"a", A + b"b"]
        engine.index.is_maintained = False  # as in an earlier release
        write(engine, [A + b"a"], None)
        write(engine, [A + b"c"])
    for _ in range(2):  # also if the next run ends before it has cleared the index
        with closing(RocksEngine(tmp_path)) as engine:
            assert engine.index.state is IndexState.DISCARDED
            write(engine, [A + b"d"])
    with closing(RocksEngine(tmp_path)) as engine:
        build(engine)
        assert first_keys(engine) == [A + b"b", A + b"c", A + b"d"]


def test_a_crash_does_not_bring_back_a_discarded_index(engine, tmp_path):
    build(engine)
    engine.index.discard()
    write(engine, [A + b"a"])
    engine.close()
    if isinstance(engine, MemoryEngine):
        engine.crash()
        assert engine.index.state is IndexState.DISCARDED
    else:
        with closing(RocksEngine(tmp_path)) as reopened:
            assert reopened.index.state is IndexState.DISCARDED


def test_a_failed_write_does_not_advance_the_build(tmp_path):
    with closing(RocksEngine(tmp_path)) as engine:
        write(engine, [A + b"a"])
        engine.index.start()
        with patch.object(engine, "_failed_write", EngineError("IO error")):
            for _ in range(3):
                with pytest.raises(EngineError):
                    engine.index.build(10, MIB)
        assert first_keys(engine) is None


def test_a_cleared_index_leaves_no_file(tmp_path):
    def has_index_files():
        return any(file["end_key"] > ABOVE_ALL for file in engine._db.live_files())

    with closing(RocksEngine(tmp_path)) as engine:
        write(engine, [A + b"%d" % n for n in range(1_000)])
        build(engine)
    with closing(RocksEngine(tmp_path)) as engine:
        assert has_index_files()
        engine.index.discard()
        engine.index.clear()
        for thread in engine._compactor._threads:
            thread.join()
        assert not has_index_files()
