"""Gets need no tick, but ticks watch over them, and they share questions."""

import asyncio
from statistics import fmean

import pytest

from kvstore.cluster.replication.reads import Reads
from kvstore.node.ports.port import Port
from tests.simulation.runtime.calm_cluster import CalmCluster


@pytest.mark.long
def test_a_get_after_a_rest_is_not_taken_for_the_end_of_a_freeze(monkeypatch) -> None:
    """A node at rest has one tick a second, so its clock seems to jump by a second."""
    frozen = []
    monkeypatch.setattr(Port, "on_freeze", lambda _, ms: frozen.append(ms))
    cluster = CalmCluster(slot_count=16)
    db = cluster.caller.client
    cluster.call(db.put("k", 1))
    for turn in range(60):
        cluster.pass_time(3 + turn / 60)
        assert cluster.call(db.get("k")) == 1
        cluster.pass_time(0.03)
        cluster.call(db.put("k", 1))
    assert not frozen


def test_a_frame_may_answer_nothing_but_single_gets() -> None:
    """A node of an earlier release answers two of them in one frame; the core then gets nothing."""
    cluster = CalmCluster(slot_count=16)
    first, second, _ = cluster.machines
    assert first.node is not None
    cluster.pass_time(3)
    first.node.core.receive(second.id, [])
    assert cluster.call(cluster.caller.client.put("k", 1))


KEYS = [f"k{number}" for number in range(60)]


def test_gets_that_arrive_meanwhile_share_a_question(monkeypatch) -> None:
    asked = []
    ask = Reads.ask
    monkeypatch.setattr(
        Reads,
        "ask",
        lambda reads, now_ms: (
            asked.append(sum(len(read.held) for read in reads.next)) or ask(reads, now_ms)
        ),
    )
    cluster = CalmCluster(16)
    db = cluster.caller.client
    cluster.call(db.put_many({key: key for key in KEYS[::2]}))

    async def get(key, wait_s):
        await asyncio.sleep(wait_s)
        return await db.get(key)

    async def work():
        await db.get_many(KEYS)  # wakes the nodes
        asked.clear()
        return await asyncio.gather(*[get(key, n / 1e5) for n, key in enumerate(KEYS)])

    assert cluster.call(work()) == [key if n % 2 == 0 else None for n, key in enumerate(KEYS)]
    assert sum(asked) > 50, "nearly all gets go straight to the core"
    assert len(asked) < 20


def durations_of_gets(cluster, callers, count):
    """Let all callers get the same key so many times; returns how long each get took."""
    took = []

    async def work(client):
        for _ in range(count):
            begun = cluster.universe.now
            assert await client.get("k") == 1
            took.append(cluster.universe.now - begun)

    tasks = [caller.process.spawn(work(caller.client)) for caller in callers]
    assert cluster.universe.run(cluster.universe.now + 60, lambda: all(t.done() for t in tasks))
    return took


def test_gets_do_not_wait_for_each_other_if_the_nodes_are_far_away() -> None:
    cluster = CalmCluster(16, delay_seconds=0.012)
    others = [cluster.another_caller(number) for number in range(2, 10)]
    cluster.call(cluster.caller.client.put("k", 1))
    took = durations_of_gets(cluster, others, 50)
    assert fmean(took) < 4.4 * 0.012, "two round trips"


def test_a_silent_node_does_not_hold_up_the_gets_behind_it(monkeypatch) -> None:
    """The node asks another one meanwhile."""
    cluster = CalmCluster(16)
    others = [cluster.another_caller(number) for number in range(2, 6)]
    cluster.call(cluster.caller.client.put("k", 1))
    silent = cluster.machines[2]
    confirm = Reads.confirm
    monkeypatch.setattr(
        Reads,
        "confirm",
        lambda reads, sender, question: (
            [] if reads.ctx.me == silent.id else confirm(reads, sender, question)
        ),
    )
    took = durations_of_gets(cluster, others, 20)
    assert sorted(took)[len(took) * 3 // 4] < 0.01, "few gets wait for the silent node"
