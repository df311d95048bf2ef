"""The probes of the blocking transport.

`tests/simulation/scenarios/slowness/test_bursts.py` has those of asyncio.
"""

from contextlib import closing

import pytest
from msgspec.structs import replace

from kvstore.client.exchange import Send, TimedOut
from kvstore.client.transport import failover, socket_connection, sockets
from kvstore.client.transport.probes import Probes
from kvstore.cluster.operations import Absent, Get
from kvstore.wire.protocol import Request, Response, RouteQuery
from tests.support.client_bench import table
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S

REPLY = Response(1, [], {})


class QuietNode(FakeCluster):
    """Holds each request. Its answers to probes come from `script`, and then as usual."""

    def __init__(self, *script):
        super().__init__()
        self.rule = lambda _: "silent"
        self.script = list(script)

    def routes_at(self, node, frame_id):
        return self.script.pop(0) if self.script else super().routes_at(node, frame_id)


@pytest.fixture
def transport(monkeypatch):
    monkeypatch.setattr(failover, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(failover, "STEP_S", 0.01)
    monkeypatch.setattr(socket_connection, "OVERDUE_S_MIN", 0.0)
    monkeypatch.setattr(failover, "OVERDUE_S_MIN", 0.0)
    with closing(sockets.SocketTransport(connect_timeout=WAIT_S)) as transport:
        yield transport


def ask(transport, node, *, timeout_ms=600_000, patience_s=1e6, waits_for_turn=False):
    request = Request(
        id=1,
        client=1,
        number=1,
        retry=False,
        timeout_ms=timeout_ms,
        hops=0,
        ops=[Get(b"k")],
        seen=[],
    )
    send = Send(node.addresses[0], request, waits_for_turn, patience_s=patience_s)
    deadline = sockets.monotonic() + WAIT_S
    (reply,) = transport.exchange([send], deadline)
    assert sockets.monotonic() < deadline
    return reply


@pytest.mark.parametrize("waits_for_turn", [False, True])
def test_a_node_that_stops_answering_probes_is_silent(transport, waits_for_turn):
    unrelated = Response(99, [], {})
    with QuietNode(table(), unrelated) as node:
        assert ask(transport, node, patience_s=5, waits_for_turn=waits_for_turn).after_probe
        assert node.route_queries <= 2


def test_a_slow_reply_arrives_and_an_unanswered_probe_costs_no_new_connection(transport):
    with QuietNode(table(), table(), REPLY) as node:
        assert ask(transport, node) == REPLY
        node.rule = None
        assert ask(transport, node).results == [Absent()]
        assert node.connections == 1


def test_answers_to_probes_do_not_prolong_an_attempt(transport):
    with QuietNode() as node:
        assert isinstance(ask(transport, node, timeout_ms=50), TimedOut)


def test_a_probe_asks_only_for_the_changes_since_the_last_one():
    probes = Probes()
    probes.note_answer(replace(table(), source=7, version=3))
    assert probes.begin(requests=1) == RouteQuery(0, source=7, since=3)
