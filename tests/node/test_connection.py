"""A connection writes a single frame at once, and several frames of an iteration together."""

import asyncio
from socket import socketpair
from typing import cast

import pytest

from kvstore.node.ports.connection import COLLECTED_BYTES_MAX, WRITE_PAUSE_BYTES, Connection
from kvstore.wire.frames import encode_frame
from kvstore.wire.node_protocol import Frame, TopologyDocument
from kvstore.wire.protocol import MAGIC, Refused
from tests.support.node_harness import HOST
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time


class Socket:
    """A transport that records each write separately."""

    def __init__(self) -> None:
        self.writes: list[bytes] = []
        self.end = ""

    def writelines(self, pieces: list[bytes]) -> None:
        self.write(b"".join(pieces))

    def write(self, data: bytes) -> None:
        assert not self.end
        self.writes.append(data)

    def get_write_buffer_size(self) -> int:
        return 0

    def get_extra_info(self, name: str) -> None:
        del name

    def set_write_buffer_limits(self, high: int) -> None:
        del high

    def is_closing(self) -> bool:
        return bool(self.end)

    def close(self) -> None:
        self.end = self.end or "closed"

    def abort(self) -> None:
        self.end = self.end or "aborted"


FRAMES = [Refused("frame", f"number {number}") for number in range(5)]
BYTES = [encode_frame(frame) for frame in FRAMES]


@pytest.fixture
async def opened() -> tuple[Connection, Socket]:
    connection = Connection(lambda _, __: None, lambda _: None, lambda _, __: None, listening=True)
    socket = Socket()
    connection.connection_made(cast("asyncio.Transport", socket))
    return connection, socket


async def next_iteration() -> None:
    await asyncio.sleep(0)
    await asyncio.sleep(0)


async def test_single_frames_are_written_at_once(opened: tuple[Connection, Socket]) -> None:
    connection, socket = opened
    connection.send(FRAMES[0])
    connection.send(FRAMES[1])
    assert socket.writes == BYTES[:2]


async def test_several_frames_are_written_together_at_the_end_of_the_iteration(
    opened: tuple[Connection, Socket],
) -> None:
    connection, socket = opened
    for frame in FRAMES[:3]:
        connection.send_bytes_soon(encode_frame(frame))
    assert not socket.writes
    assert connection.unsent_bytes == sum(map(len, BYTES[:3]))
    await next_iteration()
    assert socket.writes == [b"".join(BYTES[:3])]
    assert connection.unsent_bytes == 0
    connection.send_bytes_soon(encode_frame(FRAMES[3]))
    await next_iteration()
    assert socket.writes[1:] == [BYTES[3]]
    assert connection.sent_bytes == sum(map(len, BYTES[:4]))


async def test_frames_keep_their_order(opened: tuple[Connection, Socket]) -> None:
    connection, socket = opened
    connection.send_bytes_soon(encode_frame(FRAMES[0]))
    connection.send(FRAMES[1])
    connection.send_bytes_soon(encode_frame(FRAMES[2]))
    await next_iteration()
    assert b"".join(socket.writes) == b"".join(BYTES[:3])


async def test_a_large_frame_keeps_its_place(opened: tuple[Connection, Socket]) -> None:
    connection, socket = opened
    connection.send_bytes_soon(encode_frame(FRAMES[0]))
    connection.send_pieces([BYTES[1][:7], BYTES[1][7:]])
    connection.send_bytes_soon(encode_frame(FRAMES[2]))
    await next_iteration()
    assert b"".join(socket.writes) == b"".join(BYTES[:3])
    assert connection.sent_bytes == sum(map(len, BYTES[:3]))


async def test_frames_over_a_size_are_written_at_once(opened: tuple[Connection, Socket]) -> None:
    connection, socket = opened
    connection.send_bytes_soon(encode_frame(TopologyDocument(bytes(COLLECTED_BYTES_MAX))))
    assert len(socket.writes) == 1
    await next_iteration()
    assert len(socket.writes) == 1


async def test_gathered_frames_are_written_before_a_close(
    opened: tuple[Connection, Socket],
) -> None:
    connection, socket = opened
    connection.send_bytes_soon(encode_frame(FRAMES[0]))
    connection.refuse("frame", "number 1")
    assert b"".join(socket.writes) == b"".join(BYTES[:2])
    assert socket.end == "closed"
    connection.send_bytes_soon(encode_frame(FRAMES[2]))
    await next_iteration()
    assert len(socket.writes) <= 2


async def test_gathered_frames_are_dropped_with_a_broken_connection(
    opened: tuple[Connection, Socket],
) -> None:
    connection, socket = opened
    connection.send_bytes_soon(encode_frame(FRAMES[0]))
    connection.abort("it broke")
    connection.connection_lost(None)
    await next_iteration()
    assert not socket.writes
    assert connection.unsent_bytes == 0


async def test_two_nodes_that_send_each_other_much_do_not_deadlock() -> None:
    """The data exceeds the kernel's buffers, so each side must read while it writes."""
    large = TopologyDocument(bytes(1_048_576))
    left = 32
    all_answered = asyncio.Event()

    def answer(connection: Connection, frames: list[Frame]) -> None:
        for frame in frames:
            connection.send(frame)

    def count(_: Connection, frames: list[Frame]) -> None:
        nonlocal left
        left -= len(frames)
        if not left:
            all_answered.set()

    loop = asyncio.get_running_loop()
    server = await loop.create_server(
        lambda: Connection(answer, Connection.finish_handshake, lambda _, __: None, listening=True),
        HOST,
    )
    async with server:
        _, asking = await loop.create_connection(
            lambda: Connection(
                count, Connection.finish_handshake, lambda _, __: None, listening=False
            ),
            *server.sockets[0].getsockname(),
        )
        asking.send_bytes(MAGIC)
        for _ in range(left):
            asking.send(large)
        async with asyncio.timeout(WAIT_S):
            await all_answered.wait()
        asking.close("done")


async def test_a_client_that_does_not_read_large_answers_is_paused() -> None:
    ours, theirs = socketpair()
    with theirs:
        _, connection = await asyncio.get_running_loop().create_connection(
            lambda: Connection(
                lambda _, __: None, lambda _: None, lambda _, __: None, listening=True
            ),
            sock=ours,
        )
        connection.is_client = True
        connection.send_pieces([b"head", bytes(8 * WRITE_PAUSE_BYTES), b"tail"])
        is_paused = connection.is_paused
        connection.abort("done")
        await next_iteration()
    assert is_paused
