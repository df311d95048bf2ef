"""Reads of a simulated disk block their node, which then serves large requests in slices."""

import asyncio

import pytest

from kvstore.cluster.placement.slots import slot_of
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


def replay_times_s(*backlogs):
    """Resume one watch after another on a cold disk, and return how long each takes.

    A backlog has, for each of its slots, the sizes of the values that the watch has missed.
    """
    cluster = CalmCluster(64, nodes=1)
    db = cluster.caller.client
    tags = iter({slot_of(b"{%d}" % tag, 64): tag for tag in range(100)}.values())

    async def miss_changes(backlog):
        tag = f"{{{next(tags)}}}"
        prefix = "all:" if len(backlog) > 1 else tag
        async with db.watch(prefix) as watch:
            token = watch.token
        for sizes in backlog:
            for number, size in enumerate(sizes):
                await db.put(f"{prefix}{tag}{number}", bytes(size))
            tag = f"{{{next(tags)}}}"
        return prefix, token, sum(map(len, backlog))

    async def replay(place, prefix, token, count):
        await asyncio.sleep(0.1 * place)
        begun = cluster.universe.now
        async with db.watch(prefix, resume=token) as watch:
            for _ in range(count):
                await anext(watch)
        return cluster.universe.now - begun

    async def replay_all(missed):
        return await asyncio.gather(*(replay(place, *each) for place, each in enumerate(missed)))

    # The first watch may cover all slots, so the changes of the others are older than its token.
    missed = [cluster.call(miss_changes(backlog)) for backlog in reversed(backlogs)]
    cluster.slow_down_reads(0.02)
    return cluster.call(replay_all(reversed(missed)))


SHORT, LONG = [1] * 50, [20_000] * 100


@pytest.mark.parametrize("backlog", [[SHORT], [LONG[:5]] * 5 + [SHORT], [LONG[:30]] * 5])
def test_a_replay_keeps_its_place_when_it_pauses_for_the_disk(backlog):
    (alone_s,) = replay_times_s(backlog)
    first_s, *_ = replay_times_s(backlog, [SHORT], [SHORT])
    assert first_s < alone_s + 0.5


@pytest.mark.parametrize("slots", [1, 2])
def test_a_long_replay_of_few_slots_lets_later_replays_run(slots):
    long_s, short_s = replay_times_s([LONG] * slots, [SHORT[:5]])
    assert short_s < long_s / 2


def test_a_replay_keeps_its_new_place_after_a_quantum():
    two_quanta_s, *_, last_s = replay_times_s([LONG[:20]], *[[SHORT]] * 5)
    assert two_quanta_s < last_s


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
