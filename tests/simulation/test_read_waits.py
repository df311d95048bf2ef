"""Reads of a simulated disk block their node, which then serves large requests in slices."""

import asyncio
from dataclasses import replace

import pytest

from tests.simulation.calm_cluster import CalmCluster
from tests.simulation.plan import draw_plan
from tests.simulation.simulate import plan_of, quiet
from tests.simulation.world import World


def test_a_get_is_answered_after_its_read():
    cluster = CalmCluster(8, nodes=1)
    db = cluster.caller.client
    cluster.call(db.put("key", 1))
    cluster.slow_down_reads(0.02)
    begun = cluster.universe.now
    assert cluster.call(db.get("key")) == 1
    assert cluster.universe.now - begun == pytest.approx(0.02, abs=0.002)


@pytest.mark.parametrize(("read_seconds", "values"), [(0, {"old"}), (0.001, {"old", "new"})])
def test_writes_run_between_the_slices_of_a_cold_read(read_seconds, values):
    cluster = CalmCluster(8, nodes=1)
    db = cluster.caller.client
    keys = [f"key:{number}" for number in range(60)]
    cluster.call(db.put_many(dict.fromkeys(keys, "old")))
    cluster.slow_down_reads(read_seconds)

    async def write_during_read():
        reading = asyncio.create_task(db.get_many(keys))
        await asyncio.sleep(0.015)
        await db.put(keys[-1], "new")
        return await reading

    assert set(cluster.call(write_during_read()).values()) == values


def test_some_seeds_draw_read_waits():
    assert 10 < sum(plan_of(seed).read_seconds > 0 for seed in range(100)) < 50


@pytest.mark.long
def test_the_nodes_of_a_seed_wait_for_their_reads():
    quiet()
    world = World(0, replace(draw_plan(0), read_seconds=0.005))
    world.run()
    assert all(node.store.waited_us() > 0 for _, node in world.nodes())
