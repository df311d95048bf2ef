"""The report of `kvstore du`, against real nodes and against a plain count."""

import asyncio
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

import kvstore
from kvstore.client.lowlevel import async_run_flow
from kvstore.client.usage import sizes
from kvstore.client.usage.reports import group_of
from kvstore.client.usage.sizes import KeySize, Size, Sizes, measure
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import WAIT_S

KEYS = st.lists(st.sampled_from(b":/;0a\xff"), min_size=1, max_size=4).map(bytes)


@given(st.dictionaries(KEYS, st.integers(1, 99)), st.integers(1, 4))
def test_groups_agree_with_a_plain_count(stored, rows):
    counted = Sizes(b"", rows)
    for slot in range(2):
        keys = sorted(stored)[slot::2]
        counted.add(slot, keys, [stored[key] for key in keys])
    expected = Counter()
    for key, size in stored.items():
        expected[group_of(key, b"") or key] += size
    report = counted.report()
    assert [row.bytes for row in report.groups] == [size for _, size in expected.most_common(rows)]
    assert [row.bytes for row in report.largest_keys] == sorted(stored.values())[::-1][:rows]
    assert sum(row.keys for row in report.groups) + report.other.keys == len(stored)
    assert report.total == Size(keys=len(stored), bytes=expected.total())


def test_a_large_group_is_found_after_too_many_small_ones(monkeypatch):
    monkeypatch.setattr(sizes, "GROUPS_MAX", 10)
    monkeypatch.setattr(sizes, "ROWS_MAX", 2)
    counted = Sizes(b"", rows=1)
    for slot in range(100):
        counted.add(slot, [b"%d:a" % slot], [1_000 if slot == 70 else 1])
        assert len(counted._group_keys) <= 10
    report = counted.report()
    assert report.groups == [KeySize("70:", keys=1, bytes=1_000)]
    assert report.other == Size(keys=99, bytes=99)
    assert not report.groups_are_exact


@pytest.mark.virtual_time
async def test_sizes_are_exact_and_no_value_is_sent(tmp_path, monkeypatch):
    monkeypatch.setattr(sizes, "PAGE_KEYS", 3)
    async with (
        running_cluster(tmp_path, "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=WAIT_S) as db,
    ):
        assert (await async_run_flow(db, measure, b"", 5)).total == Size()
        await db.put_many({f"user:{n:03}": bytes(1_000) for n in range(100)})
        await db.put("file/big", bytes(3_000_000))
        await db.put(b"\xff", b"abc", ttl=1_000, content_type="text/plain")
        await db.put("expired", 1, ttl=1)
        await asyncio.sleep(2)
        connections = cluster.sites[0].node.port._connections
        before = sum(each.sent_bytes for each in connections)
        report = await async_run_flow(db, measure, b"", 5)
        assert sum(each.sent_bytes for each in connections) - before < 5_000
    assert report.groups == [
        KeySize("file/", keys=1, bytes=8 + 3_000_000),
        KeySize("user:", keys=100, bytes=100 * (8 + 1_003)),
        KeySize(b"\xff", keys=1, bytes=1 + 5),
    ]


@pytest.mark.virtual_time
async def test_slots_without_a_quorum_are_an_error(tmp_path):
    async with (
        running_cluster(tmp_path, "", "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=1) as db,
    ):
        await cluster.sites[1].stop()
        with pytest.raises(kvstore.Unavailable, match="slot"):
            await async_run_flow(db, measure, b"", 5)


@pytest.mark.long
@pytest.mark.virtual_time
async def test_a_slot_without_a_quorum_does_not_cost_a_timeout_for_each_page(tmp_path, monkeypatch):
    monkeypatch.setattr(sizes, "PAGE_KEYS", 1)
    now = asyncio.get_running_loop().time
    async with (
        running_cluster(tmp_path, "", "", "", "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=1) as db,
    ):
        await db.put_many({f"k:{n}": n for n in range(300)})
        for site in cluster.sites[2:]:
            await site.stop()
        begun = now()
        with pytest.raises(kvstore.Unavailable, match="slot"):
            await async_run_flow(db, measure, b"", 5)
        assert now() - begun < 10
