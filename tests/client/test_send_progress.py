"""An asyncio client tells a slow link from a lost machine by the bytes that its peer takes."""

import asyncio
import socket
import ssl
import threading
import time
from contextlib import asynccontextmanager, contextmanager, suppress
from itertools import count

import pytest
import uvloop

from kvstore.client.credentials import ClientCredentials
from kvstore.client.exchange import Broken, Send, TimedOut
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.operations import Put
from kvstore.system.clock import monotonic
from kvstore.wire.frames import encode_frame
from kvstore.wire.node_protocol import node_decoder
from kvstore.wire.protocol import PROTOCOL_VERSION, Hello, Request, Response, Welcome
from kvstore.wire.releases import THIS_RELEASE
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.long

READ_BYTES = 16_384
KERNEL_QUEUE_BYTES = 65_536


class Peer:
    """A node behind a link of `bytes_per_s`. With 0, it takes nothing after the handshake."""

    def __init__(self, bytes_per_s, certs):
        self.bytes_per_s = bytes_per_s
        self.certs = certs
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, READ_BYTES)
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        self.test_ended = threading.Event()
        self.ids = count(1)

    def serve(self):
        with self.listener:
            sock, _ = self.listener.accept()
        if self.certs:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(self.certs / "node/node.crt", self.certs / "node/node.key")
            sock = context.wrap_socket(sock, server_side=True)
        decoder = node_decoder(expect_magic=True)
        with sock, suppress(OSError):
            while not self.test_ended.is_set() and (data := sock.recv(READ_BYTES)):
                for frame in decoder.feed(data):
                    if not isinstance(frame, Hello):
                        sock.sendall(encode_frame(Response(frame.id, [], {})))
                        continue
                    welcome = Welcome(PROTOCOL_VERSION, "id", "fake", 1, "", release=THIS_RELEASE)
                    sock.sendall(encode_frame(welcome))
                    if not self.bytes_per_s:
                        self.test_ended.wait()
                        return
                time.sleep(len(data) / self.bytes_per_s)

    async def put(self, transport, size_bytes, timeout_s=10 * WAIT_S):
        put = Put(b"key", bytes(size_bytes))
        request = Request(
            id=next(self.ids),
            client=1,
            number=1,
            retry=False,
            timeout_ms=500,
            hops=0,
            ops=[put],
            seen=[],
        )
        send = Send(self.address, request, is_attempt=True)
        (reply,) = await transport.exchange([send], monotonic() + timeout_s)
        return reply


@contextmanager
def running_peer(bytes_per_s, certs=None):
    peer = Peer(bytes_per_s, certs)
    thread = threading.Thread(target=peer.serve, daemon=True)
    thread.start()
    try:
        yield peer
    finally:
        peer.test_ended.set()
        thread.join()


@asynccontextmanager
async def connected(peer):
    """Yield a transport, and its connection to the peer, whose kernel queue has a fixed size."""
    credentials = ClientCredentials(certs=peer.certs and peer.certs / "client")
    transport = StreamTransport(connect_timeout=WAIT_S, credentials=credentials)
    try:
        connection = await transport._start_dialling(peer.address)
        sock = connection._transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, KERNEL_QUEUE_BYTES // 2)
        yield transport, connection
    finally:
        await transport.close()


async def put_beside_small_ones(peer, size_bytes):
    """Return the replies to one put, and to further puts that keep adding to the send queue."""
    async with connected(peer) as (transport, _), asyncio.timeout(WAIT_S):
        calls = [asyncio.create_task(peer.put(transport, size_bytes))]
        while not calls[0].done():
            calls.append(asyncio.create_task(peer.put(transport, 1)))
            await asyncio.sleep(0.1)
    return await asyncio.gather(*calls)


def assert_given_up(replies):
    """Whichever put times out first gives the connection up, which breaks the others."""
    assert isinstance(replies[0], TimedOut | Broken)
    assert TimedOut in map(type, replies)


@pytest.fixture(params=["plain", "tls"])
def certs_or_none(request, certs):
    return certs if request.param == "tls" else None


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_growing_send_queue_is_no_progress(run, certs_or_none):
    with running_peer(0, certs_or_none) as peer:
        assert_given_up(run(put_beside_small_ones(peer, KERNEL_QUEUE_BYTES + 25_000)))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_busy_slow_link_is_progress(run, certs_or_none):
    with running_peer(300_000, certs_or_none) as peer:
        reply, *_ = run(put_beside_small_ones(peer, 900_000))
    assert isinstance(reply, Response)


def test_systems_that_do_not_count_acknowledged_bytes(monkeypatch):
    monkeypatch.delattr(socket, "TCP_INFO", raising=False)
    with running_peer(0) as peer:
        assert_given_up(asyncio.run(put_beside_small_ones(peer, KERNEL_QUEUE_BYTES + 25_000)))
    with running_peer(300_000) as peer:
        reply, *_ = asyncio.run(put_beside_small_ones(peer, 900_000))
    assert isinstance(reply, Response)


async def test_a_connection_that_is_full_of_abandoned_requests_is_closed():
    """Later requests would wait for room in its buffer, where no timeout watches the peer."""
    with running_peer(0) as peer:
        async with connected(peer) as (transport, connection):
            assert isinstance(await peer.put(transport, 900_000, timeout_s=0.2), TimedOut)
            await until(lambda: connection.lost, "the connection is closed")
