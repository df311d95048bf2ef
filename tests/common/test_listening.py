"""Every port while many clients connect at once, on the event loop of a real server."""

import asyncio
import socket
import ssl
import time
from contextlib import ExitStack, asynccontextmanager, suppress

import pytest
from aiohttp import web

from kvstore.client.address import parse_url
from kvstore.common.traffic import Metrics
from kvstore.http import App, HttpSettings, start_http
from kvstore.redis.server import RedisServer
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.listener import HANDSHAKE_PAUSE_S
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import Credentials, client_context
from kvstore.serving.ports import Port, listening
from kvstore.system.event_loops import fast_event_loop
from tests.support.cluster_harness import running_cluster

HOST = "127.0.0.1"
CLIENTS = 96
"""They fit into the listen backlog of every system."""

INVALID_REQUEST = b"*x\r\n\r\n" * 4
"""Every port answers this with an error, without asking a node or a disk."""


def one_node(folder, certs):
    return running_cluster(folder, "", security=lambda: NodeSecurity(certs))


@asynccontextmanager
async def client_port(folder, certs):
    async with one_node(folder, certs) as cluster:
        yield cluster.sites[0].port


@asynccontextmanager
async def http_port(folder, certs):
    async with one_node(folder, certs) as cluster:
        runner = await start_http(App(cluster.sites[0].node, Metrics(), HttpSettings()), HOST, 0)
        try:
            yield runner.port
        finally:
            await runner.cleanup()


@asynccontextmanager
async def redis_port(folder, certs):
    async with one_node(folder, None) as cluster:
        server = RedisServer(parse_url(f"kv://{cluster.sites[0].address}"))
        try:
            yield await server.start(HOST, 0, certs and Credentials(certs))
        finally:
            await server.close()


@asynccontextmanager
async def model_port(_folder, certs):
    async with listening(web.Application(), Port(HOST, 0, certs, grace_s=1)) as url:
        yield int(url.rpartition(":")[2])


each_port = pytest.mark.parametrize("serving", [client_port, http_port, redis_port, model_port])


def run(work):
    with asyncio.Runner(loop_factory=fast_event_loop) as runner:
        return runner.run(work)


def client_hello(authority):
    """Return the first message of a TLS handshake."""
    sent = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        client_context(authority).wrap_bio(ssl.MemoryBIO(), sent, False, HOST).do_handshake()
    return sent.read()


async def iterations_to_answer(port, request):
    """Connect all clients, and count the iterations of a busy loop until each has an answer."""
    with ExitStack() as stack:
        address = HOST, port
        waiting = [stack.enter_context(socket.create_connection(address)) for _ in range(CLIENTS)]
        for client in waiting:
            client.sendall(request)
            client.setblocking(False)
        iterations = 0
        while waiting:
            keep_busy()
            await asyncio.sleep(0)
            iterations += 1
            waiting = [client for client in waiting if not has_answer(client)]
        return iterations


def keep_busy():
    """Block the loop for longer than the pause between TLS handshakes."""
    time.sleep(2 * HANDSHAKE_PAUSE_S)


def has_answer(client):
    try:
        answer = client.recv(1)
    except BlockingIOError:
        return False
    assert answer, "the connection was closed without an answer"
    return True


@each_port
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "TLS"])
def test_a_busy_server_admits_several_clients_in_each_iteration(tmp_path, serving, has_tls):
    certs, request = None, INVALID_REQUEST
    if has_tls:
        certs = tmp_path / "certs"
        create_authority(tmp_path)
        create_node_certificate(tmp_path, certs, [HOST])
        request = client_hello(tmp_path)

    async def connect_all():
        async with serving(tmp_path, certs) as port:
            return await iterations_to_answer(port, request)

    assert run(connect_all()) < CLIENTS * 2 / 3


@each_port
def test_a_stopped_server_leaves_no_descriptor_listening(tmp_path, serving):
    async def connect_after_the_stop():
        async with serving(tmp_path, None) as port:
            socket.create_connection((HOST, port)).close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, port)).close()

    run(connect_after_the_stop())
