"""The blocking client's connections with TLS."""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from kvstore.client.credentials import ClientCredentials
from kvstore.client.exchange import Send
from kvstore.client.transport.sockets import SocketTransport
from kvstore.client.transport.tls_socket import RECORD_BYTES, secure
from kvstore.cluster.operations import Found
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.tls import Credentials
from kvstore.wire.frames import encode_frame
from kvstore.wire.node_protocol import node_decoder
from kvstore.wire.protocol import PROTOCOL_VERSION, Response, RouteQuery, Welcome
from kvstore.wire.releases import THIS_RELEASE
from tests.support.waiting import WAIT_S


def receive(connection, decoder, frames):
    while frames > 0:
        data = connection.recv(65_536)
        assert data, "the client left"
        frames -= len(decoder.feed(data))


def test_an_answer_in_the_last_record_of_a_large_one_is_found(tmp_path):
    create_authority(tmp_path)
    create_node_certificate(tmp_path, tmp_path / "node", ["127.0.0.1"])
    large = Response(1, [Found(bytes(300_000))], {})
    small = Response(2, [Found(b"small")], {})

    def serve(listener):
        accepted, _ = listener.accept()
        accepted.settimeout(WAIT_S)
        context = Credentials(tmp_path / "node").server
        with context.wrap_socket(accepted, server_side=True) as connection:
            decoder = node_decoder(expect_magic=True)
            receive(connection, decoder, 1)
            welcome = Welcome(PROTOCOL_VERSION, "", "", 1, "n1", release=THIS_RELEASE)
            connection.sendall(encode_frame(welcome))
            receive(connection, decoder, 2)
            connection.sendall(encode_frame(large) + encode_frame(small))
            connection.recv(1)  # until the client closes

    transport = SocketTransport(
        connect_timeout=WAIT_S, credentials=ClientCredentials(certs=tmp_path)
    )
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(1) as pool:
        served = pool.submit(serve, listener)
        with closing(transport):
            address = f"127.0.0.1:{listener.getsockname()[1]}"
            sends = [Send(address, RouteQuery(number)) for number in (1, 2)]
            replies = transport.exchange(sends, time.monotonic() + WAIT_S)
        served.result()
    assert [bytes(reply.results[0].record) for reply in replies] == [bytes(300_000), b"small"]


@pytest.fixture
def tls_pair(tmp_path):
    """A client's non-blocking socket, and the other end of its connection."""
    create_authority(tmp_path)
    create_node_certificate(tmp_path, tmp_path / "node", ["127.0.0.1"])
    near, far = socket.socketpair()
    near.settimeout(WAIT_S)
    far.settimeout(WAIT_S)
    with ThreadPoolExecutor(1) as pool:
        context = Credentials(tmp_path / "node").server
        accepted = pool.submit(context.wrap_socket, far, server_side=True)
        client = secure(near, ClientCredentials(certs=tmp_path).context, "127.0.0.1")
    with client, accepted.result() as server:
        client.setblocking(False)
        yield client, server


def with_recv(sock):
    return sock.recv(65_536)


def with_recv_into(sock):
    buffer = bytearray(65_536)
    return buffer[: sock.recv_into(buffer)]


@pytest.mark.parametrize("read", [with_recv, with_recv_into])
@pytest.mark.parametrize("records", [1, 2, 3])
def test_a_read_returns_all_records_that_have_arrived_and_then_would_block(tls_pair, read, records):
    client, server = tls_pair
    server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 262_144)
    data = bytes(RECORD_BYTES * (records - 1)) + b"end"
    server.sendall(data)
    assert read(client) == data
    with pytest.raises(BlockingIOError):
        read(client)
