"""A node answers with one sorted page of several slots, and names those that it covers (rule 6)."""

from array import array

import msgspec
import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.limits import MERGED_SLOTS_MAX, SCAN_PAGE_BYTES_MAX
from kvstore.cluster.operations import Put, Scan
from kvstore.cluster.records import HEAD_BYTES_MAX
from kvstore.cluster.replication import merge
from kvstore.cluster.replication.messages import Confirmed, Step
from kvstore.cluster.replication.scan import position_of
from kvstore.cluster.replication.steps import CoordinationId, Lock
from kvstore.cluster.replication.store import STEP_WAIT_US
from kvstore.node.ports.checks import _check_scan
from kvstore.storage.ordered_index import IndexState, OrderedIndex
from tests.cluster.test_rules_transactions import B, Slots
from tests.support.cold_store import make_cold
from tests.support.core_harness import Cluster

VALUE = msgspec.Raw(msgspec.msgpack.encode(bytes(1_000)))


def merge_of(*slots, **options):
    packed = array("H", slots).tobytes()
    return Scan(slots[0], b"", b"", -100, values=True, slots=packed, start=b"a", **options)


def answer_to(c, op):
    asked = c.ask(1, op)
    c.settle()
    return asked.answer


def listed(c, **options):
    page = answer_to(c, merge_of(0, 1, 2, **options))
    return b"".join(page.keys), array("H", page.served).tolist(), page.more


@pytest.fixture
def c():
    """Node 1 leads three slots, with the keys "ad", "be" and "cf"."""
    cluster = Cluster(owners=((1, 2, 3),) * 4)
    for number, letter in enumerate(b"abcdef"):
        cluster.submit(1, cluster.new(Put(bytes([letter]), VALUE), slot=number % 3))
    cluster.nodes[1].end_tick()
    cluster.settle()
    return cluster


def test_a_page_is_sorted_and_ends_at_its_size(c):
    assert listed(c) == (b"abcdef", [0, 1, 2], False)
    assert listed(c, reverse=True, stop=b"f", bytes_max=2_500) == (b"edc", [0, 1, 2], True)
    assert {*map(len, answer_to(c, merge_of(0, 1, heads=True)).records)} == {HEAD_BYTES_MAX}


def test_both_phases_stop_at_their_limit_on_bytes(c, monkeypatch):
    monkeypatch.setattr(merge, "PHASE_BYTES_MAX", 1_500)
    assert listed(c, bytes_max=5_000) == (b"abd", [0, 1], True)


def test_each_page_adds_the_values_that_it_has_read_to_the_work_of_the_node(c):
    reads = c.nodes[1].table.reads
    for _ in range(3):
        before_bytes = reads.work_bytes
        page = answer_to(c, merge_of(0, 1, 2, heads=True))
        assert reads.work_bytes - before_bytes > len(page.keys) * len(VALUE)


def test_r6_a_page_waits_for_the_writes_that_it_has_seen(c):
    c.submit(1, c.new(Put(b"g", VALUE), slot=2))
    asked = c.ask(1, merge_of(0, 2))
    c.deliver_all()
    assert asked.answer is None
    c.settle()
    assert asked.answer.keys[-1] == b"g"


def test_r6_a_deposed_node_does_not_answer(c):
    c.depose(1)
    asked = c.ask(1, merge_of(0, 1))
    c.pass_time(2_000, nodes=(1,))
    for peer in (2, 3):
        c.deliver(1, peer)
        c.deliver(peer, 1, Confirmed)
    assert asked.answer is None


def test_a_slot_of_another_primary_is_left_out(c):
    c.want((1, 2, 3), (2, 3, 1), (1, 2, 3), (1, 2, 3))
    c.pass_time(60_000)
    c.calm_down()
    assert listed(c) == (b"acdf", [0, 2], False)


def test_r7_a_slot_with_an_expired_key_is_left_out(c):
    c.put(1, b"d", 1, ttl_ms=100)
    c.settle()
    c.pass_time(100, nodes=())
    assert listed(c) == (b"bcef", [1, 2], False)


def test_r18_a_damaged_record_is_not_served(c):
    c.rot(1, b"d")
    assert listed(c) == (b"", [], True)


def test_r23_a_slot_with_a_lock_in_the_range_is_left_out():
    c = Slots([(1,)] * 4)
    c.inject(
        1, 1, Step(1, Lock(CoordinationId(0, Ballot(1, 1), 1), [Put(B, VALUE)], may_wait=True))
    )
    c.settle()
    assert listed(c) == (b"", [0, 2], False)
    assert listed(c, stop=B) == (b"", [0, 1, 2], False)


@pytest.mark.parametrize(
    "op",
    [
        merge_of(0, 0),
        merge_of(0, 256),
        merge_of(*range(MERGED_SLOTS_MAX + 1)),
        merge_of(0, 1, bytes_max=-1),
        merge_of(0, 1, separator=b"/", reverse=True),
        merge_of(0, 1, bytes_max=2**30),
        msgspec.structs.replace(merge_of(0), slots=b"\0"),
    ],
)
def test_a_malformed_merge_is_refused(op):
    assert _check_scan(merge_of(0, 255), slot_count=256) is None
    assert _check_scan(op, slot_count=256)


@pytest.mark.parametrize(("wait_us", "served"), [(100, 12), (1_000, 8), (50_000, 4)])
def test_slots_are_left_out_after_waits_for_the_disk(wait_us, served):
    c = Cluster(owners=((1, 2, 3),) * 13)
    make_cold(c.nodes[1].store, wait_us)
    assert array("H", answer_to(c, merge_of(*range(12))).served).tolist() == [*range(served)]


def test_a_page_ends_after_waits_for_the_disk(c):
    assert listed(c, bytes_max=6_000) == (b"abcdef", [0, 1, 2], True)
    make_cold(c.nodes[1].store, STEP_WAIT_US)
    assert listed(c, bytes_max=6_000) == (b"ab", [0, 1, 2], True)


def build_index(c):
    index = c.nodes[1].store.index()
    index.start()
    while index.state is IndexState.BUILDING:
        index.build(100, 100_000)


def test_an_indexed_page_ends_after_waits_for_the_disk(c):
    build_index(c)
    assert listed(c) == (b"abcdef", [0, 1, 2], False)
    make_cold(c.nodes[1].store, STEP_WAIT_US // 2)
    assert listed(c) == (b"abcd", [0, 1, 2], True)


def test_r7_r18_the_records_of_an_indexed_page_are_checked(c):
    build_index(c)
    c.put(1, b"d", 1, ttl_ms=100)
    c.settle()
    assert listed(c) == (b"abcdef", [0, 1, 2], False)
    c.pass_time(100, nodes=())
    assert listed(c) == (b"bcef", [1, 2], False)
    c.rot(1, b"d")
    assert listed(c) == (b"", [], True)


def with_groups(keys_per_slot, value=VALUE):
    """Node 1 leads three slots, each with keys of the groups "a/" to "d/"."""
    c = Cluster(owners=((1, 2, 3),) * 4)
    for group in b"abcd":
        for number in range(3 * keys_per_slot):
            slot = number % 3
            put = Put(b"%c/%02d" % (group, number), value)
            c.submit(1, c.new(put, slot=slot, seen=position_of(c.nodes[1].table.slots[slot])))
        c.nodes[1].end_tick()
        c.settle()
    return c


def level(c, limit=5):
    op = merge_of(0, 1, 2, separator=b"/", bytes_max=SCAN_PAGE_BYTES_MAX)
    return answer_to(c, msgspec.structs.replace(op, limit=-limit, values=False))


def test_a_level_reads_few_records_of_each_group_in_a_slot_and_one_with_the_index():
    c = with_groups(keys_per_slot=6)
    record_bytes = len(VALUE) + 50
    page = level(c)
    assert (page.keys, page.more) == ([b"a/00", b"b/00", b"c/00", b"d/00"], False)
    assert page.read_bytes <= 3 * (2 * 4 + 1) * record_bytes
    build_index(c)
    indexed = level(c)
    assert (indexed.keys, indexed.more) == (page.keys, False)
    assert indexed.read_bytes <= 4 * record_bytes


def test_the_values_that_a_level_reads_count_towards_the_index(monkeypatch):
    monkeypatch.setattr(merge, "SHORT_PAGE_BYTES", 50_000)
    for value, is_counted in (VALUE, False), (msgspec.Raw(b"\xc5\xff\xff" + bytes(65_535)), True):
        c = with_groups(keys_per_slot=1, value=value)
        level(c)
        assert bool(c.nodes[1].store.index().short_pages) == is_counted


def test_the_values_of_a_level_without_groups_do_not_count_towards_the_index(monkeypatch):
    """The index would save nothing here, and would slow down all later writes."""
    monkeypatch.setattr(merge, "SHORT_PAGE_BYTES", 50_000)
    c = with_groups(keys_per_slot=1, value=msgspec.Raw(b"\xc5\xff\xff" + bytes(65_535)))
    op = merge_of(0, 1, 2, separator=b":", bytes_max=SCAN_PAGE_BYTES_MAX)
    page = answer_to(c, msgspec.structs.replace(op, limit=-2, values=False))
    assert page.keys == [b"a/00", b"a/01"]
    assert c.nodes[1].store.index().short_pages == 0


@pytest.mark.parametrize("has_index", [False, True])
def test_r7_an_expired_key_does_not_hide_its_group(has_index):
    c = with_groups(keys_per_slot=1)
    c.put(1, b"b/00", 1, ttl_ms=100)
    c.settle()
    if has_index:
        build_index(c)
    c.pass_time(100, nodes=())
    page = level(c, limit=6)
    assert page.keys == [b"a/01", b"a/02", b"b/01", b"b/02"]
    assert array("H", page.served).tolist() == [1, 2]


def test_a_long_page_reads_few_rows_that_it_does_not_return():
    c = with_groups(keys_per_slot=6)
    op = merge_of(0, 1, 2, bytes_max=SCAN_PAGE_BYTES_MAX)
    page = answer_to(c, msgspec.structs.replace(op, limit=-60))
    assert page.keys == sorted(page.keys)
    assert len(page.keys) == 60
    assert page.read_bytes < 1.15 * sum(map(len, page.records))


def test_a_long_page_that_follows_another_does_not_try_the_index(c, monkeypatch):
    build_index(c)
    monkeypatch.delattr(OrderedIndex, "first_keys")
    page = answer_to(c, msgspec.structs.replace(merge_of(0, 1, 2), after=b"b"))
    assert page.keys == [b"c", b"d", b"e", b"f"]
