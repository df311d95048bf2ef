"""Pages of scans do a bounded amount of work, and report it to the node that paces them."""

import pytest

from kvstore.cluster.old_forms import scan_within
from kvstore.cluster.operations import Scan
from kvstore.cluster.replication import scan
from kvstore.node.routing.bulk_traffic import SLICE_BYTES
from tests.support.core_harness import SLOT, Cluster

KEYS = [b"%02d" % number for number in range(40)]
FEW_EXPIRED_KEYS = scan.FEW_EXPIRED_KEYS


@pytest.fixture(autouse=True)
def small_sizes(monkeypatch):
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 8)
    monkeypatch.setattr(scan, "FEW_EXPIRED_KEYS", 2)


def with_expired_keys(live=()):
    c = Cluster()
    for key in KEYS:
        c.put(1, key, 1, ttl_ms=0 if key in live else 100)
    c.settle()
    c.pass_time(100, nodes=())
    return c


def work_of(c, op):
    reads = c.nodes[1].table.reads
    before_bytes = reads.work_bytes
    c.ask(1, op)
    return reads.work_bytes - before_bytes


def test_r7_a_page_deletes_few_keys_while_a_mass_delete_is_in_flight():
    c = with_expired_keys()
    for _ in range(2):
        for _ in range(3):
            c.ask(1, Scan(SLOT, b"", b"", 100, values=False))
        c.settle()
    assert [len(entry.keys) for entry in c.log(1)[len(KEYS) :]] == [8, 2, 2, 8, 2, 2]


@pytest.mark.parametrize("reverse", [False, True])
def test_r7_short_pages_list_every_live_key_and_pass_no_expired_one(reverse):
    live = KEYS[3::6]
    c = with_expired_keys(live)
    c.ask(1, Scan(SLOT, b"1", b"", 100, values=False))  # a mass delete
    found, more = [], True
    while more:
        op = Scan(SLOT, b"", found[-1] if found else b"", 100, values=True)
        call = c.ask(1, scan_within(op, b"", b"", reverse))
        c.settle()
        assert len(call.answer.records) == len(call.answer.keys)
        found += call.answer.keys
        more = call.answer.more
    assert found == sorted(live, reverse=reverse)
    assert [key for key in KEYS if c.value(3, key) is not None] == live


def test_deleting_expired_keys_counts_as_work_but_not_as_results():
    c = with_expired_keys()
    assert work_of(c, Scan(SLOT, b"", b"", 100, values=False)) >= 8 * scan.DELETE_WORK_BYTES
    assert c.nodes[1].table.reads.result_bytes == 0


def test_other_requests_are_served_after_each_page_of_expired_keys(monkeypatch):
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", FEW_EXPIRED_KEYS)
    assert work_of(with_expired_keys(), Scan(SLOT, b"", b"", 100, values=False)) >= SLICE_BYTES


@pytest.mark.parametrize(("values", "heads"), [(False, False), (True, True), (True, False)])
def test_values_count_as_work_whether_or_not_they_are_returned(values, heads):
    c = Cluster()
    c.put(1, b"k", bytes(100_000))
    c.settle()
    assert 100_000 < work_of(c, Scan(SLOT, b"", b"", 10, values, heads)) < 101_000


@pytest.mark.parametrize("reverse", [False, True])
@pytest.mark.parametrize("values", [False, True])
def test_a_scan_lists_every_key_whatever_the_size_limit_of_its_pages(monkeypatch, reverse, values):
    monkeypatch.setattr(scan, "READ_ROWS_MAX", 4)
    c = Cluster()
    for key in KEYS[:10]:
        c.put(1, key, 1)
    c.settle()
    for page_bytes in range(1, 400):
        monkeypatch.setattr("kvstore.cluster.operations.SCAN_PAGE_BYTES_MAX", page_bytes)
        found, more = [], True
        while more:
            op = Scan(SLOT, b"", found[-1] if found else b"", 100, values=values)
            call = c.ask(1, scan_within(op, b"", b"", reverse))
            c.settle()
            found += call.answer.keys
            more = call.answer.more
        assert found == sorted(KEYS[:10], reverse=reverse), page_bytes


@pytest.mark.parametrize("limit", [1, 2, 3])
@pytest.mark.parametrize("live_count", [1, 2, 3, 4])
def test_a_page_that_has_read_ahead_says_whether_more_keys_follow(monkeypatch, limit, live_count):
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 100)
    live = KEYS[-live_count:]
    c = with_expired_keys(live)
    call = c.ask(1, Scan(SLOT, b"", b"", limit, values=False))
    c.settle()
    assert call.answer.keys == live[:limit]
    assert call.answer.more == (live_count > limit)


def test_r7_a_page_behind_expired_keys_is_answered_only_when_they_are_deleted(monkeypatch):
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 100)
    live = KEYS[-1:]
    c = with_expired_keys(live)
    call = c.ask(1, Scan(SLOT, b"", b"", 1, values=False))
    assert call.answer is None
    c.settle()
    assert call.answer.keys == live
    for node in c.nodes:
        assert [key for key in KEYS if c.value(node, key) is not None] == live
