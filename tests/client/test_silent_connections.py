"""Both clients keep a silent connection until another replaces it, and skip silent seeds."""

import asyncio
import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from math import inf

import pytest

import kvstore
from kvstore.client.transport import sockets, streams
from kvstore.client.transport.probes import PROBE_ID
from kvstore.wire.protocol import Request, RouteQuery
from tests.support import fake_cluster
from tests.support.blocking import Blocking
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request):
    with ExitStack() as stack:

        def connect(url):
            options = {"timeout": WAIT_S, "connect_timeout": 2 * WAIT_S}
            if request.param == "blocking":
                return stack.enter_context(kvstore.connect(url, **options))
            runner = stack.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop))
            return stack.enter_context(Blocking(kvstore.connect_async(url, **options), runner))

        yield connect


@pytest.fixture
def node():
    with FakeCluster() as fake:
        yield fake


@pytest.mark.long
def test_a_connection_that_responds_before_its_replacement_is_used_again(
    node, connect, monkeypatch
):
    db = connect(node.url)
    assert db.incr("count") == 1
    (first,) = node._open[0]
    serve = fake_cluster._Service.on_frame
    held = []

    def pause_until_a_second_connection(service, frame):
        """Never complete that connection's handshake, as in a long queue of them."""
        if service is first:
            held.append(frame)
        while held and node.connections > 1:
            serve(first, held.pop(0))

    monkeypatch.setattr(fake_cluster._Service, "on_frame", pause_until_a_second_connection)
    assert db.incr("count") == 2
    assert db.incr("count") == 3


@pytest.mark.long
def test_a_connection_that_a_proxy_only_acknowledges_gets_no_second_attempt(
    node, connect, monkeypatch
):
    db = connect(node.url)
    assert db.incr("count") == 1
    (first,) = node._open[0]
    dropped = []
    monkeypatch.setattr(first, "on_frame", dropped.append)
    assert db.incr("count") == 2
    assert len(dropped) == 1
    while first in node._open[0]:
        db.get("count")


@pytest.mark.parametrize("silent_nodes", [1, 2])
@pytest.mark.parametrize("call", ["get", "delete"])
def test_a_new_client_does_not_wait_for_silent_addresses(
    node, connect, monkeypatch, call, silent_nodes
):
    for transport in (sockets, streams):  # as if the call's timeout were shorter than this
        monkeypatch.setattr(transport, "UNRESPONSIVE_AFTER_S", 2 * WAIT_S)
    with ExitStack() as stack:
        silent = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
            for _ in range(silent_nodes)
        ]
        addresses = [f"{host}:{port}" for host, port in silent] + node.addresses
        assert not getattr(connect(f"kv://{','.join(addresses)}"), call)("absent")


@pytest.mark.long
def test_idle_connections_to_a_silent_node_are_probed_only_when_calls_need_them(node, monkeypatch):
    """With hundreds of clients, probes of all idle connections keep a busy node from serving."""
    threads = 8
    serve = fake_cluster._Service.on_frame
    held = []
    probes = []

    def count_probes(service, frame):
        if isinstance(frame, RouteQuery) and frame.id == PROBE_ID:
            probes.append(frame)
        serve(service, frame)

    def answer_all_threads_together(service, frame):
        if not isinstance(frame, Request):
            count_probes(service, frame)
            return
        held.append((service, frame))
        if len(held) == threads:
            while held:
                serve(*held.pop())

    def use_a_connection_for_each_thread():
        monkeypatch.setattr(fake_cluster._Service, "on_frame", answer_all_threads_together)
        with ThreadPoolExecutor(threads) as pool:
            assert list(pool.map(db.get, ["key"] * threads)) == [1] * threads
        monkeypatch.setattr(fake_cluster._Service, "on_frame", count_probes)

    with kvstore.connect(node.url, timeout=WAIT_S) as db:
        db.put("key", 1)
        use_a_connection_for_each_thread()
        probes.clear()
        node.faults.append(lambda _: "silent")
        assert db.get("key") == 1
        assert not probes
        use_a_connection_for_each_thread()
        assert probes


def _note_silence_of_another_node(transport):
    transport._distrust_idle_connections(sockets._Pool([]), since=inf)


@pytest.fixture
def answered_long_ago(node):
    """A blocking transport, and its pool whose connection has an unread answer to a probe."""
    with kvstore.connect(node.url, timeout=WAIT_S) as db:
        db.put("count", 1)
        transport = db._driver.transport
        _note_silence_of_another_node(transport)
        (pool,) = transport._pools.values()
        assert pool.silent[0].readable.poll(1_000 * WAIT_S)
        yield transport, pool


def test_an_old_answer_does_not_hide_that_the_node_has_closed(node, answered_long_ago):
    _, pool = answered_long_ago
    node.close_connections(0)
    assert not pool.silent[0].drop_late_answers()


def test_an_old_answer_does_not_count_after_the_next_silence(node, answered_long_ago):
    transport, pool = answered_long_ago
    for service in node._open[0]:
        service.on_frame = lambda _: None
    _note_silence_of_another_node(transport)
    assert not pool.silent[0].drop_late_answers()
