"""A node restarts on its disk: clients wait for it neither before it is ready nor afterwards."""

import asyncio
import socket
from pathlib import Path

import pytest

from kvstore.client.routing import NOBODY, REFRESH_WRONG_HINTS, RoutingTable
from kvstore.cluster.gossip.members import MemberState
from kvstore.cluster.operations import Code, Done, Failed
from kvstore.cluster.topology.system_slot import owners
from kvstore.errors import SetupError
from kvstore.node import loop
from kvstore.node import node as node_module
from kvstore.node.node import Node
from kvstore.node.ports import peers
from kvstore.node.ports.connection import Connection
from kvstore.storage.engine import EngineError
from kvstore.wire.protocol import Hello, RouteNode, Routes
from tests.support.cluster_harness import SLOT_COUNT, Site, all_at, running_cluster
from tests.support.node_harness import HOST, reserved_port, running
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


async def test_connections_are_refused_until_the_slots_are_read(tmp_path: Path) -> None:
    """The client then tries another node instead of waiting for this one."""
    async with running_cluster(tmp_path, "") as cluster:
        server = cluster.sites[0].node.port
        with reserved_port() as port:
            await server.close()
            await server.bind(HOST, port, "--port")
            with pytest.raises(ConnectionRefusedError):
                await asyncio.open_connection(HOST, port)
            await server.serve()
            _, writer = await asyncio.open_connection(HOST, port)
            writer.close()


async def test_an_error_during_the_start_is_the_one_that_is_reported(monkeypatch) -> None:
    def fail(*_: object, **named: object) -> None:
        raise EngineError("a block cannot be read")

    monkeypatch.setattr(node_module, "KeyCount", fail)
    with pytest.raises(EngineError, match="a block cannot be read"):
        async with running():
            pass


async def test_a_port_taken_between_bind_and_serving_ends_the_start(tmp_path: Path) -> None:
    """Two programs can bind to the same port, and the first one that listens gets it."""
    async with running_cluster(tmp_path, "") as cluster:
        server = cluster.sites[0].node.port
        with reserved_port() as port:
            await server.close()
            await server.bind(HOST, port, "--port")
            with socket.socket() as other:
                other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                other.bind((HOST, port))
                other.listen()
                with pytest.raises(SetupError, match=f"{port}: another program took it"):
                    await server.serve()


@pytest.mark.long
async def test_a_peer_that_says_hello_is_dialled_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        one, other, _ = cluster.sites
        monkeypatch.setattr(peers, "PAUSE_S_MIN", 600.0)
        monkeypatch.setattr(peers, "PAUSE_S_MAX", 600.0)
        await other.stop()
        await until(lambda: not one.node.peers.is_up(other.node.id), "n1 has lost n2")
        before = one.node.peers.sent_bytes
        await other.start()
        await until(lambda: one.node.peers.is_up(other.node.id), "n1 is linked to n2 again")
        await until(lambda: one.node.peers.sent_bytes > before, "n1 tells n2 what it leads")


async def test_a_node_is_ready_as_soon_as_it_reaches_the_leading_peers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The peers reported their slots before the links were up, and do not repeat that."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        one, *others = (site.node for site in cluster.sites)
        await until(lambda: all(any(node.table.led()) for node in others), "all nodes lead slots")
        with monkeypatch.context() as cut:
            cut.setattr(one.peers, "is_up", lambda _: False)
            for other in others:
                one.neighbours.link_down(other.id)
        monkeypatch.setattr(one.board, "_is_ready", False)  # or it waits a moment
        waiting = asyncio.create_task(one.wait_ready())
        await asyncio.sleep(0)
        assert not waiting.done()
        for other in others:
            one.neighbours.member_state(other.id, MemberState.ALIVE)
        async with asyncio.timeout(WAIT_S):
            await waiting


async def test_wait_ready_returns_when_time_alone_ends_the_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """No event tells the waiting call about it."""
    reasons = iter(["a slot has no primary", "the same", ""])
    async with running() as harness:
        monkeypatch.setattr(harness.node.board, "not_ready_reason", lambda: next(reasons))
        async with asyncio.timeout(WAIT_S):
            await harness.node.wait_ready()


def data_links(node: Node) -> set[Connection]:
    """Return the data connections from other nodes to this one."""
    return {
        connection
        for connection in node.port._connections
        if isinstance(connection.peer, Hello) and connection.peer.role == "node"
    }


@pytest.mark.long
async def test_a_frozen_node_drops_the_messages_that_were_sent_meanwhile(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression: it spent seconds on old messages while other nodes handed slots to it."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        one = cluster.sites[0].node
        await until(lambda: len(data_links(one)) == 2, "both others are linked to n1")
        before, now_ms, passed_ms = data_links(one), one.clock.now_ms, 0
        monkeypatch.setattr(one.clock, "now_ms", lambda: now_ms() + passed_ms)
        monkeypatch.setattr(loop, "FREEZE_MS", 30_000)  # however slow the machine is
        passed_ms = 29_000
        later_ms = one.clock.now_ms()
        await until(lambda: one.core._began_ms >= later_ms, "n1 has ticked")
        assert data_links(one) == before
        passed_ms = 60_000
        await until(lambda: not before & data_links(one), "the old links are broken")
        await until(lambda: len(data_links(one)) == 2, "the others are linked to n1 again")
        await until(
            lambda: all(sum(1 for _ in site.node.table.led()) >= 3 for site in cluster.sites),
            "every node leads its slots",
        )


def test_the_node_that_carried_a_write_out_is_remembered_as_the_primary() -> None:
    table = RoutingTable(["a:1", "b:1"])
    refused = Failed(Code.OVERLOADED, "full")
    table.learn_primary("b:1", [3, 4, 5], [Done(b""), Done(b""), refused], {4: 7})
    assert table.primaries[3:6] == ["b:1", NOBODY, NOBODY]


def test_the_node_that_answered_last_is_tried_next_unless_it_has_failed_since() -> None:
    table = RoutingTable(["a:1", "b:1", "c:1", "d:1"])
    for address in ("b:1", "c:1", "d:1"):
        table.note_answer(address)
    asked = ["d:1"]
    for now in range(10, 70, 10):  # none is avoided for so long
        table.note_failure(asked[-1], now, silent=True)
        asked.append(table.resolve(NOBODY, now, not_again=asked[-1]))
    assert asked == ["d:1", "c:1", "b:1", "a:1", "d:1", "c:1", "b:1"]


def test_many_wrong_hints_are_a_reason_to_fetch_the_table_again() -> None:
    table = RoutingTable(["a:1"])
    node = RouteNode(7, "n1", "a:1", "a:2", "", "alive")
    slots = table.slot_count
    table.load(Routes(1, "id", "c", 1, slots, [node], bytes(2 * slots), bytes(20 * slots)), 5.0)
    for slot in range(REFRESH_WRONG_HINTS - 1):
        table.learn_leads({slot: 7})
    assert table.refresh_at > 7.0
    table.learn_leads({99: 7})
    assert 5.5 < table.refresh_at < 7.0


@pytest.mark.long
async def test_a_node_is_ready_although_other_slots_have_no_quorum(tmp_path: Path) -> None:
    """A load balancer must not remove all nodes because of slots that no node can serve."""
    async with running_cluster(tmp_path, "", "", "", "", "") as cluster:
        topology = cluster.sites[0].node.topology
        together = owners(topology)[0][:2]  # with few slots, any two nodes may share no slot
        gone, away = (site for site in cluster.sites if site.node.id in together)
        left = [site for site in cluster.sites if site not in (gone, away)]
        await gone.stop()
        await away.stop()
        nodes = [site.node for site in left]

        def lost(node: Node) -> bool:
            waiting = node.board.slots().waiting
            return any(set(together) <= set(members) for one in waiting for members in one.sets)

        await until(lambda: any(map(lost, nodes)), "slots without a quorum are reported")
        await until(
            lambda: not any(n.board.not_ready_reason() for n in nodes),
            "the remaining nodes are ready",
        )
        await left[1].stop()
        await left[2].stop()
        await until(
            lambda: "too few other nodes" in nodes[0].board.not_ready_reason(), "n1 is alone"
        )
        for site in (gone, away, left[1], left[2]):
            await site.start()
        back = [site.node for site in cluster.sites]
        await until(lambda: not any(n.board.not_ready_reason() for n in back), "all are ready")
        await until(lambda: not any(map(lost, back)), "no slot waits any more")


@pytest.mark.long
async def test_a_node_is_ready_although_others_replace_lost_disks(tmp_path: Path) -> None:
    """The slots that had two copies on these disks stay without a primary."""
    async with running_cluster(tmp_path, *[""] * 6) as cluster:
        topology = cluster.sites[0].topology
        together = owners(topology)[0][:2]
        lost = [site for site in cluster.sites if site.node.id in together]
        left = [site for site in cluster.sites if site not in lost]
        for site in lost:
            await site.stop()
        replaced = [cluster.wiped(site) for site in lost]
        for new, old in zip(replaced, lost, strict=True):
            await new.join(left[0], replaces=old.name)
        await all_at(cluster, replaced[-1].topology)

        def is_ready(site: Site) -> bool:
            node = site.node
            stopped = [n for n in range(SLOT_COUNT) if node.leader_of(n) is None]
            return 0 in stopped and len(stopped) < SLOT_COUNT and not node.board.not_ready_reason()

        for site in (*left, *replaced):
            await until(lambda site=site: is_ready(site), f"{site.name} is ready without slot 0")
