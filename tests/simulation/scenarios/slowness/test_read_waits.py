"""Reads of a simulated disk block their node, which then serves large requests in slices."""

import asyncio

import pytest

from kvstore.node.routing import router
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import draw_plan, with_read_waits
from tests.simulation.search.world import World
from tests.simulation.simulate import plan_of, quiet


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


@pytest.mark.long
@pytest.mark.parametrize("tag", ["", "{one slot}"])
def test_gets_and_new_watches_run_between_the_parts_of_a_replay(tag):
    cluster = CalmCluster(64, nodes=1)
    db = cluster.caller.client
    keys = [f"{tag}key:{number}" for number in range(300)]

    async def miss_changes():
        async with db.watch() as watch:
            token = watch.token
        for key in keys:
            await db.put(key, 1)
        return token

    async def replay(token):
        async with db.watch(resume=token) as watch:
            return [(await anext(watch)).key for _ in keys]

    async def get_and_watch():
        await db.get(keys[0])
        async with db.watch("other"):
            pass

    token = cluster.call(miss_changes())
    cluster.slow_down_reads(0.005)
    replaying = cluster.caller.process.spawn(replay(token))
    longest_s = 0
    while not replaying.done():
        begun = cluster.universe.now
        cluster.call(get_and_watch())
        longest_s = max(longest_s, cluster.universe.now - begun)
    assert sorted(replaying.result()) == sorted(keys)
    assert longest_s < 0.5


def replay_times_s(value_sizes):
    """Resume a watch of one cold slot for each list of missed values; return their durations."""
    cluster = CalmCluster(64, nodes=1)
    db = cluster.caller.client

    async def miss_changes(prefix, sizes):
        async with db.watch(prefix) as watch:
            token = watch.token
        for number, size in enumerate(sizes):
            await db.put(f"{prefix}{number}", bytes(size))
        return prefix, token, len(sizes)

    async def replay(prefix, token, count):
        begun = cluster.universe.now
        async with db.watch(prefix, resume=token) as watch:
            for _ in range(count):
                await anext(watch)
        return cluster.universe.now - begun

    async def replay_all(missed):
        tasks = []
        for each in missed:
            tasks.append(asyncio.create_task(replay(*each)))
            await asyncio.sleep(0.1)
        return await asyncio.gather(*tasks)

    missed = [cluster.call(miss_changes(f"{{{n}}}", sizes)) for n, sizes in enumerate(value_sizes)]
    cluster.slow_down_reads(0.02)
    return cluster.call(replay_all(missed))


def test_a_short_replay_keeps_its_place_when_it_pauses_for_the_disk():
    first_s, *_, last_s = replay_times_s([[1] * 50] * 3)
    assert first_s < last_s / 2


def test_a_long_replay_of_one_slot_lets_later_replays_run():
    long_s, short_s = replay_times_s([[20_000] * 100, [1] * 5])
    assert short_s < long_s / 2


def worlds_with_read_waits(seeds):
    quiet()
    plans = {seed: with_read_waits(seed, draw_plan(seed)) for seed in range(seeds)}
    return (World(seed, plan) for seed, plan in plans.items() if plan.read_seconds)


def test_some_seeds_draw_read_waits_and_snapshot_reads():
    plans = map(plan_of, range(100))
    assert 10 < sum(plan.read_seconds > 0 and plan.snapshot_reads for plan in plans) < 50


@pytest.mark.long
def test_the_nodes_of_a_seed_wait_for_their_reads():
    world = next(worlds_with_read_waits(10))
    world.run()
    assert all(node.store.waited_us() > 0 for _, node in world.nodes())


@pytest.mark.long
def test_seeds_find_a_snapshot_that_is_read_in_slices(monkeypatch):
    def only_claim_snapshots(self, requests):
        for pending in requests:
            if pending.request.snapshot:
                pending.snapshot_count = len(pending.request.ops)
        begin(self, requests)

    begin = router.Router._begin
    monkeypatch.setattr(router.Router, "_begin", only_claim_snapshots)
    monkeypatch.setattr(router, "snapshot_read_of", lambda *_: None)
    with pytest.raises(Violation, match=r"(?s)not linearizable.*\{s@"):  # noqa: PT012
        for world in worlds_with_read_waits(50):
            world.run()
