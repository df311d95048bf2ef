"""Clients far away, on narrow links, and behind a NAT that forgets their connections."""

import asyncio
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client import connect, connect_async
from kvstore.client.exchange import Send
from kvstore.client.transport.silence import UNRESPONSIVE_AFTER_S
from kvstore.client.transport.streams import StreamTransport
from kvstore.errors import DeadlineExceeded
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import RouteQuery, Routes
from tests.support.fake_cluster import FakeCluster
from tests.support.long_link import LongLink


@pytest.mark.parametrize("nodes", [1, 3])
def test_connections_that_were_dropped_without_a_word_are_replaced_within_the_call(nodes):
    callers = 4
    with (
        FakeCluster(nodes) as cluster,
        LongLink(cluster) as link,
        connect(cluster.url, timeout=10) as db,
        ThreadPoolExecutor(callers) as pool,
    ):
        together = threading.Barrier(callers)

        def put(number):
            together.wait()
            return db.put(f"key-{number}", b"x" * 100_000)

        for _ in range(5):  # until there are several idle connections
            list(pool.map(put, range(callers)))
        link.forget()
        made = link.connections
        assert db.get("key-1") == b"x" * 100_000
        for number in range(callers):
            assert db.incr(f"count-{number}") == 1
        assert link.connections - made <= nodes + 1, "not one silent connection after another"


@pytest.mark.parametrize("nodes", [1, 3])
async def test_an_asyncio_client_replaces_them_too(nodes):
    with FakeCluster(nodes) as cluster, LongLink(cluster) as link:
        async with connect_async(cluster.url, timeout=10) as db:
            await db.put_many({f"key-{number}": number for number in range(100)})
            link.forget()
            values = await asyncio.gather(*(db.get(f"key-{number}") for number in range(100)))
            assert values == list(range(100))
            assert await db.incr("count") == 1


async def test_short_calls_replace_a_silent_connection_too():
    """None of them lasts long enough to say that the connection is silent, but all together do."""
    with FakeCluster() as cluster, LongLink(cluster) as link:
        async with connect_async(cluster.url) as db:
            await db.put("key", 1)
            link.forget()
            found = None
            for _ in range(20):
                try:
                    found = await db.get("key", timeout=UNRESPONSIVE_AFTER_S / 3)
                except DeadlineExceeded:
                    continue
                break
            assert found == 1


def test_calls_end_in_time_while_a_test_suite_has_frozen_the_clock(monkeypatch):
    def freeze(noted):
        return "silent" if noted.node == 0 else None

    with FakeCluster(3) as cluster, connect(cluster.url) as db:
        monkeypatch.setattr("time.monotonic", lambda: 1_800_000_000.0)
        cluster.rule = freeze
        db.put_many({f"key-{number}": number for number in range(9)})
        assert [db.get(f"key-{number}") for number in range(9)] == list(range(9))


@pytest.mark.long
def test_the_first_call_works_from_far_away():
    with FakeCluster(3) as cluster, LongLink(cluster, round_trip_s=0.25):
        with connect(cluster.url) as db:
            assert db.get("key") is None
        with connect(cluster.url) as db:
            db.put("key", 1)


@pytest.mark.long
async def test_who_asks_only_once_waits_until_the_deadline():
    """So do the commands that look at a cluster, and nodes that take a backup."""
    with FakeCluster() as cluster, LongLink(cluster, round_trip_s=0.5):
        transport = StreamTransport(connect_timeout=30)
        send = Send(cluster.addresses[0], RouteQuery(1))
        (reply,) = await transport.exchange([send], monotonic() + 60)
        await transport.close()
    assert isinstance(reply, Routes)


@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
@pytest.mark.long
def test_a_large_value_may_take_as_long_as_its_bytes_move(is_async):
    value = os.urandom(300_000)

    async def call(url):
        async with connect_async(url, timeout=30) as db:
            await db.put("large", value)
            return await db.get("large")

    with FakeCluster(3) as cluster, LongLink(cluster, bytes_per_s=200_000):
        if is_async:
            assert asyncio.run(call(cluster.url)) == value
        else:
            with connect(cluster.url, timeout=30) as db:
                db.put("large", value)
                assert db.get("large") == value
        sent = [noted for noted in cluster.requests if len(noted.request.ops) == 1]
        assert len(sent) == 2, "one attempt each"


@pytest.mark.long
async def test_concurrent_puts_may_take_as_long_as_their_bytes_move():
    value = os.urandom(40_000)
    with FakeCluster() as cluster, LongLink(cluster, bytes_per_s=250_000):
        async with connect_async(cluster.url, timeout=60) as db:
            await db.get("connect")
            await asyncio.gather(*(db.put(f"key-{number}", value) for number in range(20)))
            await db.get("after all retries")
        assert not [noted for noted in cluster.requests if noted.request.retry]


@pytest.mark.long
def test_a_near_node_answers_gets_that_any_copy_may_answer():
    keys = [f"key-{number}" for number in range(30)]
    with (
        FakeCluster(3) as cluster,
        LongLink(cluster, round_trip_s=0.1, near=(1,)),
        connect(cluster.url) as db,
    ):
        db.put_many(dict.fromkeys(keys, 1))
        for key in keys:
            db.get(key, consistency="eventual")
        cluster.requests.clear()
        assert len(db.get_many(keys, consistency="eventual")) == 30
        assert db.get("key-1", consistency="eventual") == 1
        assert {noted.node for noted in cluster.requests} == {1}
        db.get_many(keys)
        assert {noted.node for noted in cluster.requests} == {0, 1, 2}
