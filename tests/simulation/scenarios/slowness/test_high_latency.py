"""Nodes and callers are far from each other, in virtual time: distance is not taken for a fault."""

import asyncio

import pytest

from kvstore import recipes
from kvstore.client.scanning.walk import FIRST_WINDOW_SHARE
from kvstore.cluster import slot_table
from kvstore.cluster.gossip.swim import Swim
from kvstore.cluster.replication.reads import Reads
from kvstore.node.routing.admission import REQUESTS_DEFAULT
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.network import Network

ROUND_TRIP_S = 0.15


def far_cluster(slot_count: int = 8) -> CalmCluster:
    cluster = CalmCluster(slot_count, delay_seconds=ROUND_TRIP_S / 2)
    cluster.pass_time(10)
    return cluster


def test_the_way_to_other_nodes_does_not_count_as_load() -> None:
    cluster = far_cluster()
    db = cluster.caller.client

    async def write(number: int) -> None:
        await asyncio.sleep(number / 100)
        for _ in range(5):
            await db.put(f"k{number}", 1)

    async def write_all() -> None:
        await asyncio.gather(*map(write, range(40)))

    cluster.call(write_all())
    assert [m.node.admission.limit for m in cluster.machines] == [REQUESTS_DEFAULT] * 3


def test_a_get_waits_for_its_confirmation_instead_of_beginning_again(monkeypatch) -> None:
    # Gossip's estimate is the fastest round trip, which by chance can be half of the usual one.
    monkeypatch.setattr(Swim, "distance_ms", round(1_000 * ROUND_TRIP_S))
    cluster = far_cluster()
    db, withdrawn = cluster.caller.client, []
    cluster.call(db.put_many({f"k{number}": 1 for number in range(10)}))
    monkeypatch.setattr(Reads, "withdraw", lambda _, late: withdrawn.extend(late))
    for number in range(10):
        assert cluster.call(db.get(f"k{number}")) == 1
    assert not withdrawn


def test_a_scan_does_not_walk_through_empty_slots(monkeypatch) -> None:
    cluster = CalmCluster(512)
    db, walked, read_page = cluster.caller.client, [], slot_table.read_page
    cluster.call(db.put("rare", 1))
    monkeypatch.setattr(slot_table, "read_page", lambda *all_: walked.append(1) or read_page(*all_))
    assert cluster.call(db.scan_page("none")).keys == []
    assert len(walked) == 512 // FIRST_WINDOW_SHARE
    assert cluster.call(db.scan_page("rare")).keys == ["rare"]
    assert len(walked) == 2 * 512 // FIRST_WINDOW_SHARE + 1


def test_a_scan_of_large_slots_reads_few_keys_twice(monkeypatch) -> None:
    monkeypatch.setattr("kvstore.client.scanning.walk.WINDOW_KEYS", 40)
    monkeypatch.setattr("kvstore.cluster.replication.scan.PAGE_KEYS_MAX", 20)
    monkeypatch.setattr("kvstore.cluster.replication.scan.READ_ROWS_MAX", 20)
    cluster = CalmCluster(8)
    db, read, read_page = cluster.caller.client, [], slot_table.read_page
    cluster.call(db.put_many({f"k{number}": 1 for number in range(1_000)}))

    def counted(*arguments):
        page = read_page(*arguments)
        read.extend(page.keys)
        return page

    monkeypatch.setattr(slot_table, "read_page", counted)
    assert cluster.call(db.count("k")) == 1_000
    assert 1_000 <= len(read) < 1_100


def round_trips(cluster, work) -> int:
    """The least of some attempts: in the simulated network a message may wait for another one."""
    times_s = []
    for _ in range(5):
        begun = cluster.universe.now
        cluster.call(work())
        times_s.append(cluster.universe.now - begun)
    return round(min(times_s) / ROUND_TRIP_S)


@pytest.mark.parametrize("slot_count", [256, pytest.param(512, marks=pytest.mark.long)])
@pytest.mark.long
def test_calls_take_the_round_trips_that_the_manual_names(monkeypatch, slot_count) -> None:
    monkeypatch.setattr(Network, "delay", lambda network, *_: network.delay_seconds)  # no jitter
    cluster = far_cluster(slot_count)
    db = cluster.caller.client
    keys = {f"{prefix}{n}": 1 for prefix, count in (("a", 20), ("b", 100)) for n in range(count)}
    cluster.call(db.put_many(keys))
    jobs = recipes.queue(db, "jobs")

    async def take_and_finish() -> None:
        async with await jobs.take() as job:
            assert job.value == "first"

    async def scan(prefix, count) -> None:
        assert len([pair async for pair in db.scan(prefix)]) == count

    names = map(str, range(5))
    calls = [
        (2, lambda: db.get("a1")),
        (2, lambda: db.put("a1", 1)),
        (1, lambda: db.get("a1", consistency="eventual")),
        (4, lambda: db.update("a1", lambda number: number + 1)),
        (4, lambda: recipes.lock(db, next(names), ttl=3_600).acquire()),
        (4, lambda: jobs.put("first")),
        (8, take_and_finish),
        (2, lambda: scan("none", 0)),
        (4, lambda: scan("a", 20)),
        (6, lambda: scan("b", 100)),
    ]
    assert [round_trips(cluster, work) for _, work in calls] == [count for count, _ in calls]


def test_jobs_of_two_producers_keep_their_order() -> None:
    cluster = CalmCluster(8)
    one, other = (recipes.queue(cluster.caller.client, "jobs") for _ in range(2))
    producers = [one, one, one, other, one, one, other, other, other, one]

    async def put_and_take() -> list[int]:
        for number, producer in enumerate(producers):
            await producer.put(number)
        return [(await one.take(0)).value for _ in producers]

    assert cluster.call(put_and_take()) == list(range(len(producers)))
