"""Callers find their cluster although the first address leads to a node that cannot serve them."""

import asyncio
import pickle
import socket

import pytest

import kvstore
from kvstore.cli.admin import learn_routes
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
            member.address = "pods:7401"
            async with asyncio.timeout(10):
                await cluster.add().join(member)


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
