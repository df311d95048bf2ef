"""The report of `kvstore top`: what nodes sample, and how good the estimates are."""

import asyncio
from random import Random

import aiohttp
import pytest

import kvstore
from kvstore.client.lowlevel import async_run_flow
from kvstore.client.usage.load import LARGE_VALUES, Load, find_owners, sample_nodes
from kvstore.cluster.operations import Get
from kvstore.node.ports.sampler import OPERATIONS_MAX, Sampler
from kvstore.security.access import Access
from kvstore.wire.samples import Sample
from tests.support.cluster_harness import running_cluster
from tests.support.node_harness import HOST, Wire, running
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


def report_of(samples, prefix=b""):
    load = Load(prefix)
    load.add(samples)
    return load.report(20)


def counts(rows):
    return {
        row.name: tuple(map(round, (row.reads_per_s, row.writes_per_s, row.conflicts_per_s)))
        for row in rows
    }


@pytest.mark.parametrize("position", [0, 1, 19])
async def test_a_key_with_a_twentieth_of_many_gets_comes_first(position):
    """The key comes in a fixed rhythm, which a fixed stride would miss or overrate."""
    sampler = Sampler(Random(position))
    taking = asyncio.create_task(sampler.take())
    await until(lambda: sampler.is_on, "sampling")
    keys = [b"hot" if n % 20 == position else b"%d" % n for n in range(1_000)]
    for _ in range(1_000):
        sampler.add_gets(Access("a"), keys, [None] * len(keys))
    sample = await taking
    assert len(sample.operations) <= OPERATIONS_MAX
    report = report_of({"n1": sample})
    assert report.keys[0].name == "hot"
    assert report.total.reads_per_s == pytest.approx(1_000_000, rel=0.2)


async def test_viewers_share_a_sample_which_ends_by_itself():
    sampler = Sampler(Random(0))
    leaving, *staying = (asyncio.create_task(sampler.take()) for _ in range(20))
    await until(lambda: sampler.is_on, "sampling")
    leaving.cancel()
    assert len({*map(id, await asyncio.gather(*staying))}) == 1
    assert not sampler.is_on


async def test_all_kinds_of_calls_on_both_ports_are_counted():
    async with (
        running() as harness,
        kvstore.connect_async(f"kv://{HOST}:{harness.port}", timeout=WAIT_S) as db,
        aiohttp.ClientSession(f"http://{HOST}:{harness.http_port}") as http,
    ):
        await db.put("a:{t}old", 1)
        taking = asyncio.ensure_future(async_run_flow(db, sample_nodes))
        await until(lambda: harness.node.sampler.is_on, "sampling")
        await db.get("a:1")
        await db.get_many(["a:1", "a:2"])
        await db.incr("a:2")
        with pytest.raises(kvstore.VersionConflict):
            await db.batch({"a:{t}new": 1, "a:{t}old": 2}, if_absent=["a:{t}old"])
        await db.scan_page("s:{t}")
        await db.put("big", bytes(2_000_000))
        for method in ("PUT", "GET"):
            async with http.request(method, "/v1/kv/web") as answer:
                assert answer.ok
        samples = await taking
    report = report_of(samples)
    assert counts(report.keys) == {
        "a:1": (2, 0, 0),
        "a:2": (1, 1, 0),
        "a:{t}new": (0, 1, 0),
        "a:{t}old": (0, 1, 1),
        "big": (0, 1, 0),
        "web": (1, 1, 0),
    }
    assert counts(report.prefixes).keys() == {"a:", "s:", LARGE_VALUES.decode()}
    assert [client.address for client in report.clients] == [HOST]
    assert report.total.bytes_per_s == pytest.approx(2_000_000, rel=0.05)
    assert counts(report_of(samples, b"w").keys) == {"web": (1, 1, 0)}


@pytest.mark.long
async def test_a_forwarded_call_counts_once_and_a_stopped_node_is_named(tmp_path):
    async with (
        running_cluster(tmp_path, "", "", "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=WAIT_S) as db,
    ):
        taking = asyncio.ensure_future(async_run_flow(db, sample_nodes))
        await until(lambda: all(site.node.sampler.is_on for site in cluster.sites), "sampling")
        for site in cluster.sites:
            wire = await Wire(*await asyncio.open_connection(HOST, site.port)).greet()
            await wire.ask([Get(b"k")])
            await wire.close()
        assert counts(report_of(await taking).keys) == {"k": (3, 0, 0)}
        await cluster.sites[2].stop()
        report = report_of(await async_run_flow(db, sample_nodes))
        assert [each.node for each in report.missing] == ["n3"]
        assert report.keys == []


def test_the_report_says_how_many_samples_of_a_slow_node_it_has():
    load = Load()
    load.add({"n1": Sample([], 1.0), "n2": "timed out"})
    load.add({"n1": "timed out", "n2": "timed out"})
    reasons = [each.reason for each in load.report(20).missing]
    assert reasons == ["only 1 of its 2 samples arrived (timed out)", "timed out"]


async def test_the_bytes_of_a_large_value_count_under_its_key():
    async with (
        running() as harness,
        kvstore.connect_async(f"kv://{HOST}:{harness.port}", timeout=WAIT_S) as db,
        aiohttp.ClientSession(f"http://{HOST}:{harness.http_port}") as http,
    ):
        asking = asyncio.ensure_future(http.get("/v1/cluster/top"))
        await until(lambda: harness.node.sampler.is_on, "sampling")
        taking = asyncio.ensure_future(async_run_flow(db, sample_nodes))
        await db.put("file:big", bytes(2_000_000))
        await db.get("file:big")
        samples = await taking
        load = Load(b"file:")
        load.add(samples, await async_run_flow(db, find_owners, samples))
        async with await asking as answer:
            by_http = await answer.json()
    (row,) = load.report(5).keys
    assert counts([row]) == {"file:big": (1, 1, 0)}
    assert row.bytes_per_s == pytest.approx(4_000_000, rel=0.05)
    assert by_http["keys"][0]["bytes_per_s"] == row.bytes_per_s
    assert [prefix["name"] for prefix in by_http["prefixes"]] == ["file:"]
