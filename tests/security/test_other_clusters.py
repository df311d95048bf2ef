"""A new node at the address of a member of another cluster, with and without TLS."""

import asyncio
import time

import pytest

import kvstore
from kvstore.client.exchange import LinkLost, NotSent, Send
from kvstore.client.transport.greeting import Greeting
from kvstore.errors import SetupError
from kvstore.http.cluster_client import _NodeTransport
from kvstore.http.overview import Overview
from kvstore.node.dialling import Dialler
from kvstore.node.membership.founding import greet
from kvstore.security.node_security import NodeSecurity
from kvstore.wire.frames import encode_frame
from kvstore.wire.protocol import PROTOCOL_VERSION, RouteQuery, Welcome
from kvstore.wire.releases import THIS_RELEASE
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


async def test_members_call_in_time_after_a_long_absence(certs, tmp_path):
    def security():
        return NodeSecurity(certs / "node")

    async with running_cluster(tmp_path, "", "", security=security) as cluster:
        lost, _ = cluster.sites
        await lost.stop()
        await asyncio.sleep(30)
        wiped = cluster.wiped(lost)
        wiped.security = security()
        await wiped.open()
        assert await wiped.startup.port.callers.listen()


async def test_a_caller_without_a_certificate_does_not_count(certs, tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        hello = cluster.sites[0].node.roster.hello("node")
        new = cluster.add()
        new.security = NodeSecurity(certs / "node")
        await new.open()
        with pytest.raises(SetupError, match="TLS"):
            await greet(new.address, hello, Dialler())
        assert not await new.startup.port.callers.listen()


async def test_a_client_that_connects_before_the_founding_keeps_to_its_cluster(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        (lost,) = cluster.sites
        async with kvstore.connect_async(f"kv://{lost.address}") as db:
            await db.put("key", "value")
            await lost.stop()
            wiped = cluster.wiped(lost)
            await wiped.open()
            reading = asyncio.create_task(db.get("key"))
            assert not await wiped.startup.port.callers.listen(), "a client is no member"
            await wiped.enter()
            with pytest.raises(kvstore.Unavailable):
                await reading


async def test_the_report_of_another_node_at_the_address_of_a_member_is_ignored(tmp_path):
    async with running_cluster(tmp_path, "", "") as cluster:
        lost, member = cluster.sites
        await lost.stop()
        await cluster.wiped(lost).start()
        await until(member.node.peers.displaced, "the member has met the other cluster")
        overview = Overview(member.node)
        report = await overview.report()
        await overview.close()
    assert report.nodes[0].figures is None
    assert "other-cluster" in [problem.kind for problem in report.diagnosis]


async def test_watches_and_backups_of_a_node_do_not_use_the_other_cluster(tmp_path):
    async with running_cluster(tmp_path, "", "") as cluster:
        lost, member = cluster.sites
        await lost.stop()
        await cluster.wiped(lost).start()
        node = member.node
        query = Send(lost.address, RouteQuery(1))
        for_streams = _NodeTransport(node)
        assert isinstance(await for_streams._open(lost.address, None), LinkLost)
        for transport in (node._relay._transport, node.snapshots.coordinator._transport):
            (reply,) = await transport.exchange([query], time.monotonic() + WAIT_S)
            assert isinstance(reply, NotSent)
            assert "cluster" in reply.detail


def test_a_client_keeps_to_its_cluster_at_a_starting_node():
    greeting = Greeting("ours")
    welcome = Welcome(PROTOCOL_VERSION, "", "", 0, "", release=THIS_RELEASE)
    assert greeting.feed(encode_frame(welcome)) is None
    assert greeting.cluster_id == "ours"
