"""Writers beside compactions that take longer than a call's timeout."""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import count

import pytest

from kvstore.errors import Overloaded, PartialFailure
from kvstore.storage import disk_backlog
from tests.simulation.runtime.calm_cluster import CalmCluster

TIMEOUT_S = 5
COMPACTION_S = 12
LIMIT_BYTES = 12_000_000
"""The bytes at which a lagging node has a backlog of 1."""
OFFERED_BYTES_PER_S = LIMIT_BYTES // 6
VALUE = bytes(2_000)
CAUSE = "has a backlog of compactions, because it lacks CPU time or its disk is too slow"


@pytest.fixture(autouse=True)
def rate_for_small_buffers(monkeypatch):
    monkeypatch.setattr(disk_backlog, "FIRST_BYTES_PER_S", LIMIT_BYTES // 8)


class Compactions:
    """A node's backlog: each compaction removes what had been written when it began."""

    def __init__(self, cluster, machine):
        self._universe = cluster.universe
        engine = machine.node.engine
        self._write = engine.write
        self._written_bytes = LIMIT_BYTES // 2
        self._ends_at = self._universe.now + COMPACTION_S
        self._merging_bytes = self._written_bytes
        self._merged_bytes = 0
        self.largest = 0.0
        engine.write = self._count
        engine.backlog = self._backlog

    def _count(self, batch):
        self._written_bytes += sum(len(value or b"") for _, _, value, _ in batch.entries)
        self._write(batch)

    def _backlog(self):
        if self._universe.now >= self._ends_at:
            self._ends_at += COMPACTION_S
            self._merged_bytes = self._merging_bytes
            self._merging_bytes = self._written_bytes
        backlog = (self._written_bytes - self._merged_bytes) / LIMIT_BYTES
        self.largest = max(self.largest, backlog)
        return backlog


def set_backlog(cluster, machine, backlog):
    machine.node.engine.backlog = lambda: backlog
    machine.node.disk_backlog._batches = -1
    cluster.pass_time(2.5)  # two ticks of idle nodes


def items(keys, tag=""):
    return {f"{tag}{number}": VALUE for number in range(keys)}


async def repeat(write, seconds, pause_s):
    """Write again and again, and return the longest duration."""
    clock = asyncio.get_running_loop().time
    end = clock() + seconds
    longest_s = 0.0
    while (began := clock()) < end:
        await write()
        longest_s = max(longest_s, clock() - began)
        await asyncio.sleep(pause_s)
    return longest_s


def load_beside_small_writes(cluster, method, keys, writers):
    """Run bulk writers and another caller; return the longest time for its two small writes."""
    db = cluster.caller.client
    numbers = count()
    write = partial(getattr(db, method), items(keys, "{a}"), timeout=TIMEOUT_S)
    pause_s = writers * keys * len(VALUE) / OFFERED_BYTES_PER_S

    async def small_writes():
        await db.put("single", next(numbers), timeout=TIMEOUT_S)
        await db.batch({"from": 1, "to": 2}, timeout=TIMEOUT_S)

    async def run():
        seconds = 1.25 * COMPACTION_S
        bulk = [repeat(write, seconds, pause_s) for _ in range(writers)]
        return (await asyncio.gather(repeat(small_writes, seconds, pause_s=0.5), *bulk))[0]

    return cluster.call(run())


@pytest.mark.parametrize(
    ("method", "keys", "writers"),
    [("put_many", 40, 1), ("put_many", 20, 8), ("put_many", 6, 1), ("batch", 200, 1)],
)
@pytest.mark.long
def test_bulk_writers_slow_down_and_small_writes_go_on(method, keys, writers):
    cluster = CalmCluster(4, nodes=1)
    compactions = Compactions(cluster, cluster.machines[0])
    assert load_beside_small_writes(cluster, method, keys, writers) < 1
    assert 0.6 < compactions.largest < 1


@pytest.mark.long
def test_a_primary_slows_down_for_a_follower():
    cluster = CalmCluster(1)
    primary = cluster.machines[0].node.table.leader_of(0)
    follower = next(each for each in cluster.machines if each.node.id != primary)
    compactions = Compactions(cluster, follower)
    assert load_beside_small_writes(cluster, "put_many", keys=20, writers=1) < 0.5
    assert 0.6 < compactions.largest < 1


@pytest.mark.parametrize(("backlog", "counted"), [(0.5, 0), (0.6, 60), (0.95, 80), (1.1, 0)])
def test_the_backlog_of_another_node_counts_within_limits(backlog, counted):
    cluster = CalmCluster(1)
    lagging, other, _ = cluster.machines
    set_backlog(cluster, lagging, backlog)
    assert other.node.disk_backlog.peer_percent == counted
    assert not other.node.disk_backlog.stops_writes


def test_the_backlog_of_a_dead_node_does_not_count():
    cluster = CalmCluster(1)
    lagging, other, _ = cluster.machines
    set_backlog(cluster, lagging, 0.7)
    assert other.node.disk_backlog.throttles_writes
    lagging.crash(silently=False)
    cluster.pass_time(2.5)
    assert not other.node.disk_backlog.throttles_writes


@pytest.fixture
def throttled():
    """A node whose rate is used up for minutes."""
    cluster = CalmCluster(16, nodes=1)
    set_backlog(cluster, cluster.machines[0], 0.99)
    cluster.call(cluster.caller.client.put("big", bytes(1_000_000)))
    return cluster


@pytest.mark.parametrize("timeout_s", [0.2, TIMEOUT_S])
def test_a_write_that_times_out_names_the_cause_and_has_written_nothing(throttled, timeout_s):
    db = throttled.caller.client
    with pytest.raises(Overloaded, match=f"{CAUSE}.*nothing was written"):
        throttled.call(db.batch(items(300, "{a}"), timeout=timeout_s))
    set_backlog(throttled, throttled.machines[0], 0)
    assert throttled.call(db.get("{a}0")) is None


def test_a_batch_of_several_chunks_names_the_cause(throttled, monkeypatch):
    monkeypatch.setattr("kvstore.client.many.PIECE_KEYS_MAX", 20)
    with pytest.raises(PartialFailure, match=CAUSE):
        throttled.call(throttled.caller.client.put_many(items(300), timeout=1))


def test_reads_and_small_writes_do_not_wait_behind_a_batch(throttled):
    db = throttled.caller.client

    async def run():
        batch = asyncio.ensure_future(db.put_many(items(300, "{a}"), timeout=50))
        await asyncio.sleep(1)
        await db.batch({f"{{b}}{n}": bytes(1_000) for n in range(32)}, timeout=0.1)
        await db.put("document", bytes(20_000), timeout=0.1)  # the last batch has left a debt
        await db.put("single", 1, timeout=0.1)
        assert await db.get("single", timeout=0.1) == 1
        assert not batch.done()
        throttled.machines[0].node.engine.backlog = lambda: 0
        await batch

    throttled.call(run())


@pytest.mark.parametrize("keys", [100, 200])
def test_an_import_of_short_values_delays_neither_single_nor_combined_puts(monkeypatch, keys):
    monkeypatch.setattr(disk_backlog, "FIRST_BYTES_PER_S", 32 * 1_048_576)
    cluster = CalmCluster(1, nodes=1)
    set_backlog(cluster, cluster.machines[0], 0.95)
    db = cluster.caller.client

    async def import_batch():
        with suppress(PartialFailure):
            await db.put_many({f"user:{n:08}": bytes(20) for n in range(keys)}, timeout=1)

    async def run():
        single = partial(db.put, "single", 1)
        like_redis = partial(db.batch, {f"session:{n}": 1 for n in range(40)})
        imports = [repeat(import_batch, 2, pause_s=0.01) for _ in range(16)]
        others = [repeat(write, 2, pause_s=0.3) for write in (single, like_redis)]
        return await asyncio.gather(*imports, *others)

    *_, single_s, like_redis_s = cluster.call(run())
    assert single_s < 0.05
    assert like_redis_s < 0.3


@pytest.mark.parametrize("timeout_s", [TIMEOUT_S, 30])
def test_a_write_above_the_rate_succeeds_while_the_backlog_has_room(throttled, timeout_s):
    set_backlog(throttled, throttled.machines[0], 0.9)
    began = throttled.universe.now
    throttled.call(throttled.caller.client.batch(items(300, "{a}"), timeout=timeout_s))
    assert 1.5 < throttled.universe.now - began < 4


def test_status_names_the_backlog_as_advice(throttled):
    def status():
        return throttled.machines[0].node.board.status()

    assert status().backlog_percent == 99
    assert any("backlog of compactions" in line for line in status().advice)
    assert not status().problems
    set_backlog(throttled, throttled.machines[0], 0.3)
    assert not any("backlog" in line for line in status().advice)


def test_the_last_resort_names_the_cause(throttled):
    set_backlog(throttled, throttled.machines[0], 1.1)
    with pytest.raises(Overloaded, match=f"this node {CAUSE}"):
        throttled.call(throttled.caller.client.put("single", 1, timeout=1))
