"""Rule 50 on whole nodes: one wrong clock deletes nothing, and gives no key a wrong deadline."""

import pytest

from kvstore.client.lowlevel import async_run_flow, cluster_time
from kvstore.errors import KVError, Unavailable, VersionConflict
from tests.simulation.planted import clocks as planted
from tests.simulation.runtime.calm_cluster import CalmCluster

DAY_MS = 86_400_000
TTL_S = 60
OLD, NEW, BATCH = ([f"{kind}{n}" for n in range(12)] for kind in ("old", "new", "batch"))


def jump(cluster, error_ms):
    cluster.machines[0].clock.skew_ms = error_ms


def jump_while_down(cluster, error_ms):
    cluster.machines[0].crash(silently=False)
    jump(cluster, error_ms)
    cluster.machines[0].start()
    cluster.pass_time(10)


def jump_while_frozen(cluster, error_ms):
    cluster.machines[0].process.pause()
    jump(cluster, error_ms)
    cluster.pass_time(10)
    cluster.machines[0].process.resume()
    cluster.pass_time(5)


def jump_everywhere(cluster, error_ms):
    """As when the host of all machines wakes up. The old keys expire rightly."""
    for machine in cluster.machines:
        machine.clock.skew_ms = error_ms


def cluster_with_keys(nodes=3):
    cluster = CalmCluster(slot_count=8, nodes=nodes)
    db = cluster.caller.client
    cluster.call(db.batch(dict.fromkeys(BATCH, 0)))
    cluster.call(db.put_many(dict.fromkeys(OLD, 0), ttl=TTL_S))
    return cluster, db


def write_new_keys(cluster, db):
    cluster.call(db.put_many(dict.fromkeys(NEW, 0), ttl=TTL_S))
    cluster.call(db.batch(dict.fromkeys(BATCH, 0), ttl=TTL_S))


def keys_after(fault, error_ms):
    """Return the number of keys after a wrong clock was corrected, and after their time."""
    cluster, db = cluster_with_keys()
    fault(cluster, error_ms)
    write_new_keys(cluster, db)
    cluster.call(db.get_many(OLD))
    cluster.call(db.scan_page("old"))
    cluster.pass_time(2)
    jump(cluster, 0)
    cluster.pass_time(2)
    alive = cluster.call(db.count())
    cluster.pass_time(TTL_S)
    return alive, cluster.call(db.count())


@pytest.mark.long
@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("fault", [jump, jump_while_down, jump_while_frozen])
def test_keys_expire_on_time_although_one_clock_is_wrong(fault, error_ms):
    alive, overdue = keys_after(fault, error_ms)
    assert (alive, overdue) == (len(OLD + NEW + BATCH), 0)


@pytest.mark.long
@pytest.mark.parametrize(
    ("bug", "error_ms"),
    [(planted.expiry_by_own_clock, DAY_MS), (planted.deadline_by_own_clock, -DAY_MS)],
)
def test_a_node_that_trusts_its_clock_is_noticed(monkeypatch, bug, error_ms):
    bug(monkeypatch)
    alive, _ = keys_after(jump, error_ms)
    assert alive < len(OLD + NEW + BATCH)


@pytest.mark.long
def test_keys_that_are_written_as_all_clocks_jump_count_from_the_new_time():
    cluster, db = cluster_with_keys()
    jump_everywhere(cluster, DAY_MS)
    write_new_keys(cluster, db)
    cluster.pass_time(5)
    assert set(cluster.call(db.get_many(OLD + NEW + BATCH))) == set(NEW + BATCH)


@pytest.mark.long
def test_two_clocks_that_disagree_free_no_lock_and_lose_no_new_key():
    cluster, db = cluster_with_keys(nodes=2)
    for error_ms in (40_000, -40_000):
        jump(cluster, error_ms)
        write_new_keys(cluster, db)
        cluster.pass_time(2)
        assert cluster.call(async_run_flow(db, cluster_time)) == 0
        for key in OLD:
            with pytest.raises(VersionConflict):
                cluster.call(db.put(key, 1, if_absent=True))
    jump(cluster, 0)
    cluster.pass_time(2)
    assert cluster.call(db.count()) == len(OLD + NEW + BATCH)
    cluster.pass_time(TTL_S)
    assert cluster.call(db.get_many(OLD)) == {}


def writes_with_ttl(db, key):
    """Return a call for each way in which a key gets a deadline."""
    options = {"ttl": 3, "timeout": 1}

    async def put_in_transaction(tx):
        await tx.get(key)
        tx.put(key, 1, ttl=3)
        tx.put(f"{key}-other", 1)

    return [
        lambda: db.put(key, 1, **options),
        lambda: db.put(key, bytes(2 << 20), **options),
        lambda: db.touch(key, **options),
        lambda: db.incr(f"{key}-counter", **options),
        lambda: db.batch({key: 1, f"{key}-other": 1}, **options),
        lambda: db.transact(put_in_transaction, timeout=1),
    ]


@pytest.mark.long
@pytest.mark.parametrize("error_ms", [DAY_MS, -DAY_MS])
@pytest.mark.parametrize("balanced", [False, True], ids=["direct", "forwarded"])
def test_no_key_gets_a_deadline_while_the_only_two_clocks_are_far_apart(error_ms, balanced):
    cluster = CalmCluster(slot_count=8)
    cluster.caller = cluster.another_caller(balanced=balanced)
    db = cluster.caller.client
    keys = dict.fromkeys(NEW[:6], 0)
    cluster.call(db.put_many(keys))
    cluster.machines[1].crash(silently=False)
    jump(cluster, error_ms)
    cluster.pass_time(10)

    for key in keys:
        for write in writes_with_ttl(db, key):
            with pytest.raises(Unavailable, match=r"clock of n[13] is .* ahead of the clock of n"):
                cluster.call(write())
    with pytest.raises(KVError, match="ahead of the clock of n"):
        cluster.call(db.put_many(keys, ttl=3, timeout=1))
    assert cluster.call(db.count()) == len(keys)
    assert cluster.call(db.get_many(keys)) == keys

    cluster.call(db.put("large", bytes(2 << 20)))
    cluster.call(db.batch(keys))
    for key in keys:
        cluster.call(db.incr(key))
        cluster.call(db.put(key, 2, ttl="keep"))

    jump(cluster, 0)
    cluster.call(db.put_many(keys, ttl=3))
    cluster.pass_time(4)
    assert cluster.call(db.get_many(keys)) == {}
