"""Locks and semaphores whose writes take a large part of their time to live."""

from functools import partial

import pytest

from kvstore import recipes
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.scenarios.slowness.test_slow_disks import happens_within, set_sync_time

TTL_S = 2
TIMEOUT_S = 3
lock = partial(recipes.lock, ttl=TTL_S)


def semaphore(db, name):
    return recipes.semaphore(db, name, 1, ttl=TTL_S)


@pytest.fixture
def cluster():
    return CalmCluster(1, nodes=1)


def assert_gives_up(cluster, recipe, timeout, sync_s):
    set_sync_time(cluster.machines, sync_s)
    task = cluster.caller.process.spawn(recipe.acquire(timeout))
    assert happens_within(cluster, timeout + 6 * sync_s, task.done)
    with pytest.raises(recipes.NotAcquired, match=r"report.*longer ttl"):
        task.result()


@pytest.mark.parametrize("timeout", [0, TIMEOUT_S])
@pytest.mark.parametrize("recipe", [lock, semaphore])
def test_acquire_keeps_its_timeout_and_names_the_cause(cluster, recipe, timeout):
    assert_gives_up(cluster, recipe(cluster.caller.client, "report"), timeout, sync_s=TTL_S)


def test_a_lock_that_expires_while_its_owner_leaves_the_line(cluster):
    report = lock(cluster.caller.client, "report")
    cluster.call(cluster.caller.client.put(report.key, "another owner", ttl=TTL_S))
    assert_gives_up(cluster, report, TIMEOUT_S, sync_s=TTL_S / 2)


def test_acquire_without_waiting_survives_one_slow_write(cluster):
    set_sync_time(cluster.machines, TTL_S)
    task = cluster.caller.process.spawn(lock(cluster.caller.client, "report").acquire(0))
    cluster.pass_time(TTL_S / 2)
    set_sync_time(cluster.machines, 0.001)
    assert happens_within(cluster, TTL_S, task.done)
    task.result()


def test_acquire_without_a_timeout_warns_once_and_outlasts_the_slow_disk(cluster, caplog):
    set_sync_time(cluster.machines, TTL_S)
    task = cluster.caller.process.spawn(lock(cluster.caller.client, "report").acquire())
    assert not happens_within(cluster, 6 * TTL_S, task.done)
    assert caplog.text.count("longer ttl") == 1
    set_sync_time(cluster.machines, 0.001)
    assert happens_within(cluster, 6 * TTL_S, task.done)
    task.result()
