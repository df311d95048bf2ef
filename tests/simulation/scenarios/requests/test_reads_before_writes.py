"""`update`, locks and queues act on confirmed reads: never on an old copy, nor without a quorum."""

import msgspec
import pytest

from kvstore import recipes
from kvstore.client.core import ClientCore
from kvstore.client.lowlevel import async_run_flow
from kvstore.cluster.operations import ABSENT, Code, Failed, Put, Scan
from kvstore.cluster.replication import scan
from kvstore.cluster.scheduling.expiry import Expiry
from kvstore.errors import Unavailable
from kvstore.recipes.fence import acquire_with_fence
from tests.simulation.runtime.calm_cluster import CalmCluster

NAMES = [f"k{number}" for number in range(6)]


def test_the_function_of_a_single_writer_runs_once_and_sees_the_last_write() -> None:
    cluster = CalmCluster(8, delay_seconds=0.01)
    db, (near, *far) = cluster.caller.client, cluster.machines
    network = cluster.caller.process.network
    delays = {(cluster.caller.host, near.host): 0.001, (near.host, cluster.caller.host): 0.001}
    delays |= {(other.host, near.host): 0.15 for other in far}  # the nearest copy is behind
    network.delay = lambda *hosts: delays.get(hosts, 0.01)

    async def write_and_update() -> list[str]:
        seen = []
        for name in 3 * NAMES:
            await db.put(name, "old")
            await db.update(name, str)  # tells the client which node is near
        for name in NAMES:
            await db.put(name, "new")
            await db.update(name, lambda value: seen.append(value) or "updated")
        return seen

    assert cluster.call(write_and_update()) == ["new"] * len(NAMES)


def test_calls_that_begin_in_an_outage_write_nothing() -> None:
    cluster = CalmCluster(8)
    db, network = cluster.caller.client, cluster.caller.process.network
    db._driver.timeout = 2.0
    for name in NAMES:
        cluster.call(db.put(name, 0))
        cluster.call(recipes.queue(db, name).put("job"))

    async def everything() -> dict:
        return {key: value async for key, value in db.scan()}

    async def is_refused(call) -> None:
        with pytest.raises(Unavailable):
            await call

    before = cluster.call(everything())
    hosts = [machine.host for machine in cluster.machines]
    network.cut((here, there) for here in hosts for there in hosts)
    calls = [
        call
        for name in NAMES
        for call in (
            db.update(name, lambda _: pytest.fail("the function was called")),
            recipes.lock(db, name, ttl=600).acquire(timeout=0),
            recipes.lock(db, f"{name} in turn", ttl=600).acquire(timeout=1),
            recipes.queue(db, name).take(timeout=0),
        )
    ]
    tasks = [cluster.caller.process.spawn(is_refused(call)) for call in calls]
    cluster.pass_time(5)
    assert [task.result() for task in tasks] == [None] * len(calls)
    network.heal()
    cluster.pass_time(10)
    assert cluster.call(everything()) == before


def test_a_lock_is_not_written_if_its_waiting_line_cannot_be_read(monkeypatch) -> None:
    cluster = CalmCluster(8)
    db, execute = cluster.caller.client, ClientCore.execute

    def without_scans(core, ops, *arguments, **options):
        outcomes = yield from execute(core, ops, *arguments, **options)
        stopped = Failed(Code.UNAVAILABLE, "no quorum")
        return [stopped if type(op) is Scan else o for op, o in zip(ops, outcomes, strict=True)]

    monkeypatch.setattr(ClientCore, "execute", without_scans)

    async def acquire() -> None:
        with pytest.raises(Unavailable, match="no quorum"):
            await recipes.lock(db, "job").acquire()
        assert await db.get("lock:job") is None

    cluster.call(acquire())


def test_a_waiter_behind_many_expired_places_comes_before_a_newcomer(monkeypatch) -> None:
    monkeypatch.setattr(Expiry, "tick", lambda *_: None)
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 2)
    cluster = CalmCluster(8)
    db, places = cluster.caller.client, "waiting:{job}:place:"
    cluster.call(db.put_many({f"{places}{number}": 0 for number in range(5)}, ttl=1))
    cluster.call(db.put(f"{places}9", 0))
    cluster.pass_time(2)
    put = Put(b"lock:job", msgspec.Raw(b"\x01"), expect=ABSENT)
    acquiring = async_run_flow(db, acquire_with_fence, put, lambda: 1, places.encode())
    assert cluster.call(acquiring) is None
