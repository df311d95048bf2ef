"""Nodes and callers are far from each other, in virtual time: distance is not taken for a fault."""

from __future__ import annotations

import asyncio

from kvstore import recipes
from kvstore.client.scanning import WINDOW_SLOTS_MIN
from kvstore.cluster import slot_table
from kvstore.cluster.replication.reads import Reads
from kvstore.node.routing.admission import REQUESTS_DEFAULT
from tests.simulation.calm_cluster import CalmCluster

ROUND_TRIP_S = 0.15


def far_cluster() -> CalmCluster:
    cluster = CalmCluster(8, delay_seconds=ROUND_TRIP_S / 2)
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
    cluster = far_cluster()
    db, withdrawn = cluster.caller.client, []
    cluster.call(db.put_many({f"k{number}": 1 for number in range(10)}))
    monkeypatch.setattr(Reads, "withdraw", lambda _, late: withdrawn.extend(late))
    for number in range(10):
        assert cluster.call(db.get(f"k{number}")) == 1
    assert not withdrawn


def test_an_empty_scan_does_not_walk_through_all_slots(monkeypatch) -> None:
    cluster = CalmCluster(512)
    db, walked, read_page = cluster.caller.client, [], slot_table.read_page
    cluster.call(db.put("rare", 1))
    monkeypatch.setattr(slot_table, "read_page", lambda *all_: walked.append(1) or read_page(*all_))
    assert cluster.call(db.scan_page("none")).keys == []
    assert len(walked) == 5 * WINDOW_SLOTS_MIN, "two windows"
    assert cluster.call(db.scan_page("rare")).keys == ["rare"]


def test_a_free_lock_is_taken_with_one_read_and_one_write(monkeypatch) -> None:
    cluster = CalmCluster(8)
    db, calls = cluster.caller.client, []
    execute = db._core.execute
    monkeypatch.setattr(db._core, "execute", lambda *a, **k: calls.append(1) or execute(*a, **k))
    cluster.call(recipes.lock(db, "free", ttl=3_600).acquire())
    assert len(calls) == 2
