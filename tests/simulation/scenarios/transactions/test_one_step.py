"""The commit in one step (R36) on a whole node: its cost, and a power cut inside it."""

import pytest

from tests.simulation.runtime.calm_cluster import CalmCluster

KEYS = [f"key{number}" for number in range(10)]


def one_node():
    cluster = CalmCluster(8, nodes=1)
    cluster.call(cluster.caller.client.batch(dict.fromkeys(KEYS, 0)))
    return cluster, cluster.machines[0], cluster.caller.client


async def add_one(tx):
    for key, _ in await tx.scan("key"):
        tx.incr(key)


def test_a_transaction_is_one_write_and_one_sync():
    cluster, machine, db = one_node()
    engine, commit = machine.disk.engine, machine.node.commit
    writes, syncs = engine.written, commit.syncs
    cluster.call(db.transact(add_one))
    assert (engine.written - writes, commit.syncs - syncs) == (1, 1)


@pytest.mark.parametrize("kept_writes", [0, 1])
def test_a_power_cut_leaves_all_parts_or_none(monkeypatch, kept_writes):
    cluster, machine, db = one_node()
    engine, universe = machine.disk.engine, cluster.universe
    task = cluster.caller.process.spawn(db.transact(add_one))
    assert universe.run(universe.now + 1, lambda: engine.written > engine.synced)
    assert not task.done()
    cluster.caller.process.pause()
    monkeypatch.setattr(machine.disk, "crash", lambda: engine.crash(keep=kept_writes))
    machine.crash(silently=True)
    machine.start()

    reader = cluster.another_caller()
    read = reader.process.spawn(reader.client.get_many(KEYS))
    assert universe.run(universe.now + 10, read.done)
    assert read.result() == dict.fromkeys(KEYS, kept_writes)

    cluster.caller.process.resume()
    assert universe.run(universe.now + 30, task.done)
    task.result()
    assert cluster.call(db.get_many(KEYS)) == dict.fromkeys(KEYS, 1), "the retry counts once"
