"""Idle connections are closed, and clients connect again without an error."""

import asyncio
import socket
from collections.abc import AsyncIterator

import msgspec
import pytest

import kvstore
from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.cluster.operations import Get, Put
from kvstore.node import watching
from kvstore.node.ports import connection
from kvstore.node.ports import idle_connections as sweeping
from kvstore.wire.frames import encode_frame
from kvstore.wire.protocol import FROM_NOW, Request, Response, Watch, Watched
from tests.support.node_harness import (
    CLIENT,
    HOST,
    MEMBER_ID,
    SLOT_COUNT,
    TCP_REPAIR,
    Harness,
    running,
)
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    """A node with short timeouts."""
    monkeypatch.setattr(sweeping, "CHECK_INTERVAL_S", 0.01)
    monkeypatch.setattr(sweeping, "IDLE_TIMEOUT_S", 0.3)
    async with running() as harness:
        yield harness


async def all_gone(harness: Harness) -> None:
    await until(lambda: harness.node.port.connections == 0, "all are closed")


async def test_a_client_on_a_loop_connects_again(harness: Harness) -> None:
    async with kvstore.connect_async(f"kv://{HOST}:{harness.port}") as db:
        for number in range(1, 4):
            assert await db.incr("n") == number
            assert harness.node.port.connections == 1
            await all_gone(harness)
    assert harness.refused == {}


async def test_a_blocking_client_connects_again(harness: Harness) -> None:
    with kvstore.connect(f"kv://{HOST}:{harness.port}", timeout=WAIT_S) as db:
        for number in range(1, 4):
            assert await asyncio.to_thread(db.incr, "n") == number
            assert harness.node.port.connections == 1
            await all_gone(harness)
    assert harness.refused == {}


async def test_only_idle_clients_are_disconnected(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watching, "HEARTBEAT_MS", 10)
    member = msgspec.structs.replace(CLIENT, role="node", node=MEMBER_ID)
    stranger = msgspec.structs.replace(member, node=MEMBER_ID + 1)
    async with (
        harness.client() as watch,
        harness.client() as user,
        harness.client(member),
        harness.client(stranger) as idle,
    ):
        await watch.send(Watch(b"", list(range(SLOT_COUNT)), [FROM_NOW] * SLOT_COUNT))
        ended = asyncio.ensure_future(idle.receive())
        while not ended.done():
            await user.stored()
            await asyncio.sleep(0.01)
        assert ended.result() is None
        assert isinstance(await watch.receive(), Watched)
        assert harness.node.port.connections == 3


def may_vanish() -> bool:
    """Whether this process may set the socket option for it."""
    with socket.socket() as tried:
        try:
            tried.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
        except OSError:
            return False
        return True


@pytest.mark.skipif(not may_vanish(), reason="only root closes a connection without a word")
async def test_the_link_of_a_vanished_node_is_closed(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "PROBE_AFTER_S", 1)
    async with harness.client(msgspec.structs.replace(CLIENT, role="node", node=MEMBER_ID)) as link:
        link.vanish()
        assert harness.node.port.connections == 1
        await all_gone(harness)


async def test_a_client_with_an_open_frame_that_does_not_read_is_disconnected(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeping, "FRAME_TIMEOUT_S", 0.1)
    monkeypatch.setattr(sweeping, "LINGER_S", 0.1)
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(VALUE_BYTES_MAX // 2)))
    async with harness.client() as wire:
        await wire.ask([Put(b"large", value, "", 0, None)])
        asked = [Request(n, 1, n, False, 2_000, 0, [Get(b"large")], []) for n in range(1, 33)]
        frames = b"".join(map(encode_frame, asked))
        await wire.send_bytes(frames + encode_frame(asked[0])[:-1])
        await all_gone(harness)


async def test_the_slowest_client_is_disconnected_if_partial_frames_take_too_much_memory(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(60_000)))
    frame = encode_frame(Request(1, 1, 1, False, 2_000, 0, [Put(b"k", value)], []))
    monkeypatch.setattr(sweeping, "PARTIAL_BYTES_MAX", 100_000)
    monkeypatch.setattr(sweeping, "IDLE_TIMEOUT_S", 900)
    connections = harness.node.port._connections
    async with harness.client() as slow, harness.client() as quick:
        await slow.send_bytes(frame[:-1])
        await until(lambda: any(c.partial_since for c in connections), "it has begun")
        await quick.send_bytes(frame[:-1])
        assert (await slow.refusal()).reason == "slow"
        await quick.send_bytes(frame[-1:])
        assert isinstance(await quick.receive(), Response)
    assert harness.refused == {"slow": 1}


async def test_a_frame_is_not_late_while_the_server_does_not_read(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On a slow line, many requested bytes take longer than the timeout for one frame."""
    monkeypatch.setattr(sweeping, "IDLE_TIMEOUT_S", 900)
    value = msgspec.Raw(msgspec.msgpack.encode(bytes(VALUE_BYTES_MAX // 2)))
    now = asyncio.get_running_loop().time
    async with harness.client() as wire:
        await wire.ask([Put(b"large", value)])
        gets = [Request(n, 1, n, False, 9_000, 0, [Get(b"large")], []) for n in range(1, 65)]
        frames = b"".join(map(encode_frame, gets))
        (connection,) = harness.node.port._connections
        with monkeypatch.context() as impatient:
            impatient.setattr(sweeping, "FRAME_TIMEOUT_S", 0.2)
            await wire.send_bytes(frames[:-1])
            await until(lambda: connection.partial_since > 0, "the last has begun")
            began = connection.partial_since
            await until(lambda: now() > began + 0.5, "it would be late")
        await wire.send_bytes(frames[-1:])
        for _ in gets:
            assert isinstance(await wire.receive(), Response)
    assert harness.refused == {}
