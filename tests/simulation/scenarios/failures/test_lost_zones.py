"""A whole zone is lost, in virtual time. All keys have a quorum, so every call must succeed."""

import asyncio
from contextlib import suppress
from random import Random

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.topology.document import Node as Member
from kvstore.errors import KVError
from tests.simulation.runtime import machines
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import PORT, Caller

ZONE_NODES = 4
NODES = 3 * ZONE_NODES
TIMEOUT_S = 5.0
"""The default of a client."""
KEYS = {f"{{{number}}}": number for number in range(24)}


class ZonedCluster(CalmCluster):
    """Three zones; the nodes with the lowest numbers are in the one that will be lost."""

    def __init__(self) -> None:
        super().__init__(32, nodes=NODES)
        self.network = self.caller.process.network
        self.callers = [self.caller]
        self.call(self.caller.client.put_many(KEYS))
        self.lost = self.machines[:ZONE_NODES]

    def new_caller(self) -> Caller:
        number = len(self.callers) + 1
        caller = Caller(self.universe, self.network, number, NODES, TIMEOUT_S, Random(number))
        table = caller.client._core.table
        table.seeds = table.addresses = list(self.machines[0].founders)  # the lost zone first
        self.callers.append(caller)
        return caller

    def keys_led_in_the_zone(self) -> list[str]:
        table, lost = self.caller.client._core.table, {f"{m.host}:{PORT}" for m in self.lost}
        return [k for k in KEYS if table.primaries[slot_of(k.encode(), table.slot_count)] in lost]

    def lose_zone(self, *, silently: bool) -> None:
        for machine in self.lost:
            machine.crash(silently=silently)
            if silently:
                self.network.cut((other.host, machine.host) for other in self.machines)
                self.network.cut((other.host, machine.host) for other in self.callers)

    def make_all_calls(self, callers, key) -> None:
        pairs = zip(callers, CALLS, strict=True)
        self.finish([each.process.spawn(call(each.client, key)) for each, call in pairs])

    def finish(self, tasks) -> list:
        assert self.universe.run(self.universe.now + 60, lambda: all(t.done() for t in tasks))
        return [task.result() for task in tasks]


@pytest.fixture
def cluster(monkeypatch) -> ZonedCluster:
    def in_zone(number, name, address, http_address, _, weight):
        zone = "abc"[(number - 1) // ZONE_NODES]
        return Member(number, name, address, http_address, zone, weight)

    monkeypatch.setattr(machines, "Member", in_zone)
    return ZonedCluster()


async def get(db, key):
    assert await db.get(key) == KEYS[key]


async def read_each(db, keys):
    for key in keys:
        await get(db, key)


async def put(db, key):
    await db.put(key, KEYS[key])


async def update(db, key):
    assert await db.update(key, lambda old: old) == KEYS[key]


async def get_many(db, _):
    assert await db.get_many(list(KEYS)) == KEYS


async def put_many(db, _):
    await db.put_many(KEYS)


async def scan(db, _):
    assert {key: value async for key, value in db.scan("{")} == KEYS


async def watch(db, key):
    async with db.watch(key) as changes:
        await db.put(key, KEYS[key])
        assert (await changes.poll(TIMEOUT_S)).key == key


async def watch_all(db, _):
    async with db.watch():
        pass


CALLS = [get, put, update, get_many, put_many, scan, watch, watch_all]

both_ways = pytest.mark.parametrize("silently", [False, True], ids=["refusing", "silent"])


@both_ways
@pytest.mark.long
def test_idle_and_new_clients_find_a_living_node_within_the_call(cluster, silently) -> None:
    keys = cluster.keys_led_in_the_zone()
    idle = [cluster.new_caller() for _ in CALLS]
    new = [cluster.new_caller() for _ in CALLS]
    cluster.finish([each.process.spawn(read_each(each.client, keys)) for each in idle])
    cluster.lose_zone(silently=silently)
    cluster.pass_time(5)
    cluster.make_all_calls(idle, keys[0])
    cluster.make_all_calls(new, keys[0])


@pytest.mark.long
@both_ways
def test_busy_clients_and_their_watches_go_on(cluster, silently) -> None:
    keys = cluster.keys_led_in_the_zone()
    end = cluster.universe.now + 8

    async def repeat(call, db):
        while cluster.universe.now < end:
            await call(db, keys[0])
            await asyncio.sleep(0.3)

    async def count_and_watch(db):
        key, count = f"count{keys[1]}", 0
        async with db.watch(key) as changes:
            while cluster.universe.now < end:
                count += 1
                assert await db.incr(key) == count
                assert (await changes.poll(2 * TIMEOUT_S)).value == count
                await asyncio.sleep(0.3)

    watcher = cluster.new_caller()
    tasks = [watcher.process.spawn(count_and_watch(watcher.client))]
    for call in (get, put, get_many, put_many, scan):
        caller = cluster.new_caller()
        tasks.append(caller.process.spawn(repeat(call, caller.client)))
    cluster.pass_time(2)
    cluster.lose_zone(silently=silently)
    cluster.finish(tasks)


@pytest.mark.long
def test_clients_leave_a_zone_that_answers_them_but_is_cut_off_from_the_others(cluster) -> None:
    keys = cluster.keys_led_in_the_zone()
    callers = [cluster.new_caller() for _ in CALLS]
    cluster.finish([each.process.spawn(read_each(each.client, keys)) for each in callers])
    for inside in cluster.lost:
        for outside in cluster.machines[ZONE_NODES:]:
            cluster.network.cut([(inside.host, outside.host), (outside.host, inside.host)])
    cluster.pass_time(20)
    cluster.make_all_calls(callers, keys[0])


@pytest.mark.long
def test_calls_too_short_to_wait_for_a_silent_node_do_not_fail_for_ever(cluster) -> None:
    key = cluster.keys_led_in_the_zone()[0]
    idle, new = cluster.new_caller(), cluster.new_caller()
    cluster.finish([idle.process.spawn(get_many(idle.client, key))])
    cluster.lose_zone(silently=True)
    cluster.pass_time(5)

    async def succeeds(db):
        for _ in range(2 * ZONE_NODES):
            with suppress(KVError):
                return await db.get(key, timeout=0.3) == KEYS[key]
            await asyncio.sleep(3)
        return False

    tasks = [caller.process.spawn(succeeds(caller.client)) for caller in (idle, new)]
    assert cluster.finish(tasks) == [True, True]
