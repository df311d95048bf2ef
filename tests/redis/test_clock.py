"""Times to live follow the nodes' clocks, whatever the date on the gateway's machine."""

import asyncio
import time

import pytest
from redis.exceptions import ResponseError

from kvstore.client import AsyncClient
from kvstore.cluster.operations import CLOCKS, Code, Failed
from kvstore.common.redis_keys import tag_of
from kvstore.errors import Unavailable
from kvstore.node.clock import SystemClock
from kvstore.node.cluster_clock import ClusterClock
from kvstore.redis.storage import clock
from kvstore.redis.storage.clock import Clock
from tests.support.clocks import told_time
from tests.support.redis_harness import running_gateways
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.mark.parametrize("ahead_s", [15, -15])
async def test_a_lock_has_one_owner_though_the_clock_of_the_gateway_is_wrong(
    tmp_path, monkeypatch, ahead_s
):
    unix_ms = SystemClock.unix_ms
    monkeypatch.setattr(SystemClock, "unix_ms", lambda self: unix_ms(self) + ahead_s * 1_000)
    async with running_gateways(tmp_path) as gateways:
        here, there = [await gateways.client(await gateways.open()) for _ in range(2)]
        assert await here.set("lock", "here", nx=True, px=10_000)
        assert not await there.set("lock", "there", nx=True, px=10_000)
        assert 0 < await there.pttl("lock") <= 10_100
        seconds, _ = await here.time()
        assert abs(seconds - time.time() - ahead_s) < 5
        await here.set("short", 1, px=50)
        while await here.exists("short"):
            pass
        assert await there.set("short", 2, nx=True)


async def test_the_clock_is_right_though_the_first_answer_comes_late(gateways):
    await gateways.open()
    client = (await gateways.servers[0].gateway.realm()).store.client

    class Late:
        """A client whose first write takes a second to arrive."""

        seconds = 1
        get_entry = client.get_entry
        _run = client._run

        async def put(self, *arguments, **options):
            await asyncio.sleep(self.seconds)
            self.seconds = 0
            await client.put(*arguments, **options)

    nodes = Clock(Late())
    await nodes.refresh(tag_of(0))
    assert abs(nodes.now_us() / 1e6 - time.time()) < 0.9


async def test_a_lock_has_one_owner_after_the_machine_has_slept(gateways, monkeypatch):
    redis = await gateways.client(await gateways.open())
    await redis.set("before", 1)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 3_600 * 10**9)
    assert await redis.set("lock", "first", nx=True, ex=60)
    assert not await redis.set("lock", "second", nx=True, ex=60)


async def test_commands_fail_until_the_first_measurement_succeeds(gateways, monkeypatch):
    async def no_quorum(*_, **__):
        raise Unavailable("no quorum")

    unix_ms = SystemClock.unix_ms
    monkeypatch.setattr(SystemClock, "unix_ms", lambda self: unix_ms(self) + 3_600_000)
    redis = await gateways.client(await gateways.open())
    await redis.ping()
    with monkeypatch.context() as outage:
        outage.setattr(clock, "cluster_time", told_time(0))
        outage.setattr(AsyncClient, "put", no_quorum)
        with pytest.raises(ResponseError, match="cannot get the time"):
            await redis.set("lock", "early", nx=True, ex=60)
    assert await redis.set("lock", "first", nx=True, ex=60)
    assert not await redis.set("lock", "second", nx=True, ex=60)


@pytest.mark.long
async def test_no_deadline_deletes_a_key_while_two_clocks_disagree(gateways, monkeypatch):
    def disagreeing(self, _now_ms):
        return 0, self.own.unix_ms() + 50_000, None

    monkeypatch.setattr(ClusterClock, "read", disagreeing)
    monkeypatch.setattr(ClusterClock, "expiry_ms", lambda _: 0)
    redis = await gateways.client(await gateways.open())
    soon = int(time.time()) + 40
    await redis.mset(dict.fromkeys("abcde", 1))
    await redis.expireat("a", soon)
    await redis.set("b", 2, exat=soon)
    await redis.eval("return redis.call('EXPIREAT', KEYS[1], ARGV[1])", 1, "c", soon)
    await redis.expire("d", 0)
    await redis.pexpireat("e", 1)
    assert [await redis.exists(name) for name in "abcde"] == [1, 1, 1, 0, 0]


def refuse_times_to_live(patch):
    """Make the node behave as one of two whose clocks are far apart."""
    refusal = Failed(Code.UNAVAILABLE, "the clock of n3 is 1d0h ahead", 250, CLOCKS)
    patch.setattr(ClusterClock, "read", lambda self, _: (0, self.own.unix_ms(), refusal))
    patch.setattr(ClusterClock, "expiry_ms", lambda _: 0)


@pytest.mark.long
@pytest.mark.parametrize("has_slept", [False, True])
async def test_a_gateway_without_the_time_refuses_only_times_to_live(
    gateways, monkeypatch, has_slept
):
    redis = await gateways.client(await gateways.open())
    if has_slept:
        await redis.set("key", 0)
        time_ns = time.time_ns
        monkeypatch.setattr(time, "time_ns", lambda: time_ns() + 3_600 * 10**9)
    with monkeypatch.context() as conflict:
        refuse_times_to_live(conflict)
        assert await redis.set("key", 1)
        for command in [
            ("SET", "key", 2, "EX", 3),
            ("SETEX", "key", 3, 2),
            ("GETEX", "key", "PX", 3_000),
            ("EXPIRE", "key", 3),
            ("EVAL", "return redis.call('PEXPIRE', KEYS[1], 3000)", 1, "key"),
            ("PUBLISH", "channel", "text"),
            ("TIME",),
            ("EVAL", "return redis.call('TIME')", 0),
        ]:
            with pytest.raises(ResponseError, match="the clock of n3 is 1d0h ahead"):
                await redis.execute_command(*command)
        assert (await redis.get("key"), await redis.ttl("key")) == (b"1", -1)
        assert await redis.expire("key", 0)
    nodes = (await gateways.servers[0].gateway.realm()).store.clock
    await until(lambda: nodes.is_known, "the gateway has the time, without a further command")
    assert await redis.set("key", 2, ex=30)
    entry_ms = await redis.pexpiretime("key")
    assert abs(entry_ms - time.time_ns() // 10**6 - 30_000) < 1_000


async def test_a_gateway_with_the_time_goes_on_while_the_nodes_refuse_times_to_live(
    gateways, monkeypatch
):
    redis = await gateways.client(await gateways.open())
    await redis.set("key", 1)
    refuse_times_to_live(monkeypatch)
    assert await redis.set("key", 2, ex=30)
    assert await redis.publish("channel", "text") == 0
    async with redis.pipeline() as pipeline:
        assert await pipeline.watch("absent")
