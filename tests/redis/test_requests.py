"""What a client may send, and in which parts it may arrive."""

import asyncio
from itertools import pairwise

import hiredis
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.redis.protocol import requests
from kvstore.redis.protocol.requests import ProtocolError, RequestReader
from tests.support.waiting import until


def read(*parts):
    reader, found = RequestReader(), []
    for part in parts:
        reader.feed(part)
        while request := reader.next():
            found.append(request)
    return found


commands = st.lists(st.lists(st.binary(max_size=40), min_size=1, max_size=5), max_size=6)


@given(commands, st.lists(st.integers(0, 300)))
def test_commands_may_arrive_in_any_parts(sent, cuts):
    data = b"".join([hiredis.pack_command(tuple(command)) for command in sent])
    places = sorted({0, len(data), *[cut for cut in cuts if cut < len(data)]})
    parts = [data[begin:end] for begin, end in pairwise(places)]
    assert read(*parts) == sent


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"PING", [b"PING"]),
        (b"  SET\ta  'b c' ", [b"SET", b"a", b"b c"]),
        (rb'ECHO "a\x41\n\q"', [b"ECHO", b"aA\nq"]),
        (rb"ECHO 'it\'s'", [b"ECHO", b"it's"]),
        (b'ECHO a"b c" ""', [b"ECHO", b"ab c", b""]),
    ],
)
def test_a_command_may_be_a_line(line, words):
    assert read(line + b"\n") == read(b"\r\n \r\n" + line + b"\r\n\r\n") == [words]


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (b"*100000000\r\n", "invalid multibulk length"),
        (b"*a\r\n", "invalid multibulk length"),
        (b"*1\r\n$600000000\r\n", "invalid bulk length"),
        (b"*1\r\n$-1\r\n", "invalid bulk length"),
        (b"*1\r\n:4\r\n", "expected '\\$', got ':'"),
        (b"*1\r\nP", "expected '\\$', got 'P'"),
        (b'ECHO "a\r\n', "unbalanced quotes"),
        (b'ECHO "a"b\r\n', "unbalanced quotes"),
        (b"POST / HTTP/1.1\r\n", "not HTTP"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\n", "not HTTP"),
    ],
)
def test_what_is_no_command_ends_the_connection(sent, reason):
    with pytest.raises(ProtocolError, match=reason):
        read(sent)


def test_a_command_has_a_greatest_length(monkeypatch):
    monkeypatch.setattr(requests, "REQUEST_BYTES_MAX", 10)
    with pytest.raises(ProtocolError, match="invalid bulk length"):
        read(b"*2\r\n$6\r\nlength\r\n$6\r\n")
    with pytest.raises(ProtocolError, match="too big inline request"):
        read(b"x" * 70_000)


@pytest.mark.virtual_time
async def test_lines_and_arrays_share_a_connection(gateways):
    reader, writer = await asyncio.open_connection("127.0.0.1", await gateways.open())
    writer.write(b"PING\r\n*1\r\n$4\r\nPING\r\n\r\n*1\r\n$4\r\nPING\r\nSET a 'b c'\nGET a\n")
    assert await reader.readexactly(35) == b"+PONG\r\n" * 3 + b"+OK\r\n$3\r\nb c\r\n"
    writer.close()


@pytest.mark.virtual_time
async def test_a_client_that_has_no_rights_yet_takes_little_memory(gateways, monkeypatch):
    port, gate = await gateways.open(), asyncio.Event()
    gateway = gateways.servers[0].gateway
    enter = gateway.realm

    async def enter_later():
        await gate.wait()
        return await enter()

    monkeypatch.setattr(gateway, "realm", enter_later)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$5000000\r\n" + bytes(5_000_000) + b"\r\n")
    await until(lambda: gateway.sessions, "connected")
    (session,) = gateway.sessions.values()
    await until(lambda: session._is_paused, "its command waits")
    assert session._reader.unread_bytes < 1_000_000
    gate.set()
    assert await reader.readline() == b"+OK\r\n"
    writer.close()
