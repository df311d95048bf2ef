"""Every port while many clients connect at once, and while its server stops."""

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
        app = App(cluster.sites[0].node, Metrics(), HttpSettings(head_s_max=0.5))
        runner = await start_http(app, HOST, 0)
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


@pytest.fixture
def certs(tmp_path):
    create_authority(tmp_path)
    create_node_certificate(tmp_path, tmp_path / "certs", [HOST])
    return tmp_path / "certs"


def run(work):
    return pytest.importorskip("uvloop").run(work())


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
def test_a_busy_server_admits_several_clients_in_each_iteration(tmp_path, serving):
    async def connect_all():
        async with serving(tmp_path, None) as port:
            return await iterations_to_answer(port, INVALID_REQUEST)

    assert CLIENTS / run(connect_all) > 4


@each_port
def test_a_busy_server_starts_at_most_one_handshake_in_each_iteration(tmp_path, certs, serving):
    async def connect_all():
        async with serving(tmp_path, certs) as port:
            return await iterations_to_answer(port, client_hello(tmp_path))

    assert CLIENTS / run(connect_all) <= 1


@each_port
def test_a_stopped_server_leaves_no_descriptor_listening(tmp_path, serving):
    async def connect_after_the_stop():
        async with serving(tmp_path, None) as port:
            socket.create_connection((HOST, port)).close()
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((HOST, port)).close()

    run(connect_after_the_stop)


@pytest.mark.virtual_time
async def test_a_handshake_during_the_stop_does_not_prolong_it(tmp_path, certs):
    async def finish_handshake(_app):
        await writer.start_tls(client_context(tmp_path), server_hostname=HOST)
        await asyncio.sleep(0.01)

    app = web.Application()
    app.on_shutdown.append(finish_handshake)
    loop = asyncio.get_running_loop()
    async with listening(app, Port(HOST, 0, certs, grace_s=120)) as url:
        reader, writer = await asyncio.open_connection(HOST, url.rpartition(":")[2])
        await asyncio.sleep(0.01)
        stopped_at = loop.time()
    assert await reader.read() == b""
    writer.close()
    await writer.wait_closed()
    assert loop.time() - stopped_at < 1


@pytest.mark.virtual_time
async def test_a_stopping_server_answers_an_open_request_and_a_late_client(tmp_path, certs):
    async def answer(request):
        await asyncio.sleep(float(request.query["work_s"]))
        return web.Response()

    async def status(port, *, delay_s, work_s):
        reader, writer = await asyncio.open_connection(HOST, port)
        await asyncio.sleep(delay_s)
        await writer.start_tls(client_context(tmp_path), server_hostname=HOST)
        await asyncio.sleep(delay_s)
        writer.write(b"GET /?work_s=%d HTTP/1.0\r\n\r\n" % work_s)
        response = await asyncio.wait_for(reader.read(), 60)
        writer.close()
        await writer.wait_closed()
        return response.partition(b"\r\n")[0]

    app = web.Application()
    app.router.add_get("/", answer)
    async with listening(app, Port(HOST, 0, certs, grace_s=120)) as url:
        port = url.rpartition(":")[2]
        statuses = asyncio.gather(
            status(port, delay_s=0, work_s=10), status(port, delay_s=2, work_s=0)
        )
        await asyncio.sleep(1)
    assert await statuses == [b"HTTP/1.0 200 OK"] * 2


@pytest.mark.parametrize("serving", [client_port, http_port])
async def test_a_node_stops_while_a_refused_tls_client_stays_connected(tmp_path, certs, serving):
    def be_refused(port):
        client.connect((HOST, port))
        client.sendall(b"GET / HTTP/1.1\r\n")  # neither a frame nor a whole request
        while client.recv(4_096):
            pass

    with client_context(tmp_path).wrap_socket(socket.socket(), server_hostname=HOST) as client:
        client.settimeout(20)  # after 30 s, asyncio would close the connection by itself
        async with serving(tmp_path, certs) as port:
            await asyncio.to_thread(be_refused, port)
        after_tls = await asyncio.to_thread(socket.socket.recv, client, 1)
        assert after_tls == b"", "the node has closed the TCP connection"
