"""Callers find their cluster although the first address leads to a node that cannot serve them."""

import asyncio
import pickle
import socket
import time
from contextlib import ExitStack, contextmanager

import pytest

import kvstore
from kvstore.cli.admin import learn_routes
from kvstore.client.exchange import Listen, Send
from kvstore.client.transport.dialling import first_to_accept
from kvstore.client.transport.streams import StreamTransport
from kvstore.wire.protocol import RouteQuery, Routes
from tests.support.cluster_harness import CLUSTER_NAME, running_cluster
from tests.support.node_harness import HOST
from tests.support.virtual_time import to_virtual_thread

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]


def name_ports(monkeypatch, *ports):
    resolve = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if host != "pods":
            return resolve(host, *arguments, **options)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (HOST, port)) for port in ports]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)


@contextmanager
def frozen_ports(count):
    with ExitStack() as stack:
        servers = [stack.enter_context(socket.create_server((HOST, 0))) for _ in range(count)]
        yield [server.getsockname()[1] for server in servers]


async def arrivals_of_a_watch(address):
    """Ask for the routing table over a watch's connection, and return what arrives first."""
    transport = StreamTransport(connect_timeout=2)
    step = Listen(sends=[(address, RouteQuery(1))], drops=[], deadline=time.monotonic() + 10)
    try:
        return [arrival for _, arrival in await transport.links().listen(step)]
    finally:
        await transport.close()


async def write_with_both_clients(url):
    with kvstore.connect(url) as db, pickle.loads(pickle.dumps(db)) as copy:
        await to_virtual_thread(copy.put, "blocking", 1)
    async with kvstore.connect_async(url) as db, db.watch("asyncio"):
        await db.put("asyncio", 1)


@pytest.mark.parametrize("first", ["frozen", "starting"])
async def test_every_node_behind_a_name_is_tried(tmp_path, monkeypatch, first):
    async with running_cluster(tmp_path, "") as cluster:
        (member,) = cluster.sites
        starting = cluster.add()
        await starting.open(join=member)
        with socket.create_server((HOST, 0)) as frozen:
            port = frozen.getsockname()[1] if first == "frozen" else starting.port
            name_ports(monkeypatch, port, member.port)
            await write_with_both_clients("kv://pods")
            assert (await learn_routes("kv://pods", 5)).cluster_id == member.topology.cluster_id
            assert [type(each) for each in await arrivals_of_a_watch("pods:7401")] == [Routes]
            member.address = "pods:7401"
            async with asyncio.timeout(10):
                await cluster.add().join(member)


async def test_all_addresses_are_tried_within_one_connect_timeout(tmp_path, monkeypatch):
    transport = StreamTransport(connect_timeout=1)
    sends = [Send("pods:7401", RouteQuery(1))]
    async with running_cluster(tmp_path, "") as cluster:
        with frozen_ports(6) as ports:
            name_ports(monkeypatch, *ports)
            (failure,) = await transport.exchange(sends, time.monotonic() + 1.2)
            name_ports(monkeypatch, *ports, cluster.sites[0].port)
            (answer,) = await transport.exchange(sends, time.monotonic() + 1.2)
            await transport.close()
    assert failure.detail == "pods:7401: no connection within 1 s"
    assert isinstance(answer, Routes)


async def test_a_connection_is_closed_if_its_caller_has_just_been_cancelled():
    async def connect(node):
        caller.cancel()
        return node

    closed = []
    caller = asyncio.create_task(first_to_accept(["a", "b"], connect, closed.append, 1))
    await asyncio.wait([caller])
    assert closed == ["a"]


async def test_commands_say_that_the_founders_behind_a_name_are_waiting(tmp_path, monkeypatch):
    async with running_cluster(tmp_path) as cluster:
        absent, waiting = cluster.add(), cluster.add()
        await waiting.open((absent.address, waiting.address))
        name_ports(monkeypatch, absent.port, waiting.port)
        with pytest.raises(kvstore.Unavailable, match=r"does not exist yet.*answer: pods:7401"):
            await learn_routes("kv://pods", 5)


async def test_a_cluster_with_another_name_is_skipped(tmp_path, monkeypatch):
    async with running_cluster(tmp_path, "") as cluster:
        (own,) = cluster.sites
        other = cluster.add()
        await other.open(cluster="staging")
        await other.enter()
        name_ports(monkeypatch, other.port, own.port)
        for hosts in ("pods", f"{other.address},{own.address}"):
            await write_with_both_clients(f"kv://{hosts}/?cluster={CLUSTER_NAME}")
        async with kvstore.connect_async(f"kv://{other.address}") as db:
            assert await db.count() == 0
        async with kvstore.connect_async("kv://pods/?cluster=third") as db:
            with pytest.raises(kvstore.Unavailable, match="not 'third'"):
                await db.get("key")


def test_an_empty_cluster_name_is_refused():
    with pytest.raises(kvstore.BadRequest, match="give the name"):
        kvstore.connect("kv://127.0.0.1/?cluster=")
