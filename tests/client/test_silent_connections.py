"""Both clients keep a silent connection until another replaces it, and skip silent seeds."""

import asyncio
import ctypes
import socket
import struct
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from math import inf

import pytest

import kvstore
from kvstore.client import retry
from kvstore.client.transport import sockets, streams
from kvstore.client.transport.socket_connection import SocketConnection
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import Hello, Request
from tests.support import fake_cluster
from tests.support.blocking import Blocking
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S

THREADS = 8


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
    assert [type(frame) for frame in dropped].count(Request) == 1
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


@pytest.fixture
def with_idle_connections(node, monkeypatch):
    """A blocking client with `THREADS` idle connections, its pool, and the probes that it sends."""
    serve = fake_cluster._Service.on_frame
    send_probe = SocketConnection.try_probe
    held = []
    probed = []

    def answer_all_threads_together(service, frame):
        if not isinstance(frame, Request):
            serve(service, frame)
            return
        held.append((service, frame))
        if len(held) == THREADS:
            while held:
                serve(*held.pop())

    def note_probe(connection):
        probed.append(connection)
        return send_probe(connection)

    with kvstore.connect(node.url, timeout=WAIT_S) as db:
        db.put("key", 1)
        with monkeypatch.context() as patch, ThreadPoolExecutor(THREADS) as threads:
            patch.setattr(retry, "RESPONSE_S", WAIT_S)
            patch.setattr(retry, "ATTEMPT_S", WAIT_S)
            patch.setattr(fake_cluster._Service, "on_frame", answer_all_threads_together)
            assert list(threads.map(db.get, ["key"] * THREADS)) == [1] * THREADS
        monkeypatch.setattr(SocketConnection, "try_probe", note_probe)
        (pool,) = db._driver.transport._pools.values()
        assert len(pool.idle) == THREADS
        yield db, pool, probed


def _wait_for_answer(connection):
    while not connection.drop_late_answers():
        assert connection.readable.poll(1_000 * WAIT_S)


def test_one_answer_makes_all_connections_usable_again(node, with_idle_connections):
    db, pool, probed = with_idle_connections
    longest_idle = pool.idle[0]
    db._driver.transport._distrust_idle_connections(since=inf)
    assert not pool.idle
    assert probed == [longest_idle]
    _wait_for_answer(probed[0])
    assert db.get("key") == 1
    assert len(pool.idle) == THREADS
    assert node.connections == THREADS


def test_a_late_answer_makes_all_connections_usable_again(node, with_idle_connections, monkeypatch):
    """Probes of all of them, from hundreds of clients, would keep a busy node from serving."""
    db, pool, probed = with_idle_connections
    serve = fake_cluster._Service.on_frame
    held = []

    def pause_until_a_new_connection(service, frame):
        if not isinstance(frame, Hello):
            held.append((service, frame))
        while held and node.connections > THREADS:
            serve(*held.pop(0))

    monkeypatch.setattr(fake_cluster._Service, "on_frame", pause_until_a_new_connection)
    assert db.get("key") == 1
    assert len(probed) == 1
    assert not pool.unverified
    assert len(pool.idle) + len(pool.silent) == THREADS


def _drop_incoming_packets(sock):
    """Attach a filter that accepts no packet, so that the kernel gets no acknowledgements."""
    attach_filter = 26
    return_zero = ctypes.create_string_buffer(struct.pack("HBBI", 6, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(return_zero))
    sock.setsockopt(socket.SOL_SOCKET, attach_filter, program)


def _may_drop_packets():
    """Some Linux kernels let only root attach a filter to a TCP socket."""
    if sys.platform != "linux":
        return False
    with socket.socket() as tried:
        try:
            _drop_incoming_packets(tried)
        except PermissionError:
            return False
        return True


@pytest.mark.skipif(not _may_drop_packets(), reason="needs Linux's socket filters, and maybe root")
def test_an_answer_does_not_count_for_others_if_the_network_has_dropped_some(with_idle_connections):
    db, pool, _ = with_idle_connections
    working, *dropped = pool.idle
    for connection in dropped:
        _drop_incoming_packets(connection.sock)
    assert db.get("key") == 1
    assert not set(dropped) & {*pool.idle, *pool.unverified}
    assert working in pool.idle + pool.silent


def test_a_lost_connection_makes_a_client_probe_its_connections_to_every_node():
    with FakeCluster(3) as cluster, kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many({f"key:{number}": number for number in range(100)})
        transport = db._driver.transport
        pools = transport._pools
        for address, pool in pools.items():
            ((_, second),) = transport._connect({address: pool}, monotonic() + WAIT_S)
            pool.idle.append(second)
        transport._distrust_idle_connections(since=inf, is_lost=True)
        assert [len(pool.silent) for pool in pools.values()] == [2, 2, 2]


def test_a_late_answer_does_not_count_for_connections_that_a_proxy_has_dropped(
    node, with_idle_connections
):
    db, pool, _ = with_idle_connections
    dropped = set(pool.idle)
    for service in node._open[0]:
        service.on_frame = lambda _: None
    assert db.get("key") == 1
    (new,) = pool.idle
    assert new.try_probe()
    assert new.readable.poll(1_000 * WAIT_S)
    assert pool.try_recover(new)
    assert not dropped & set(pool.idle)


@pytest.mark.parametrize("closed_by", ["client", "node"])
def test_unverified_connections_are_closed(node, with_idle_connections, closed_by):
    db, pool, probed = with_idle_connections
    connections = list(pool.idle)
    db._driver.transport._distrust_idle_connections(since=inf)
    if closed_by == "client":
        db.close()
    else:
        _wait_for_answer(probed[0])
        node.close_connections(0)
        db._driver.transport._distrust_idle_connections(since=inf)
    assert all(connection.sock.fileno() < 0 for connection in connections)


@pytest.fixture
def answered_long_ago(node):
    """A blocking transport, and its pool whose connection has an unread answer to a probe."""
    with kvstore.connect(node.url, timeout=WAIT_S) as db:
        db.put("count", 1)
        transport = db._driver.transport
        transport._distrust_idle_connections(since=inf)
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
    transport._distrust_idle_connections(since=inf)
    assert not pool.silent[0].drop_late_answers()
