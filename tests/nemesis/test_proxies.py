"""The proxies between two nodes, of which one is an echo server."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest

from tests.nemesis.altered_node import redirect_links
from tests.nemesis.proxies import HOST, Proxies

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]


@asynccontextmanager
async def joined(directory: Path, *, refuse: bool = False) -> AsyncIterator[tuple[Proxies, int]]:
    """Start proxies for two nodes; yield them and the port from the first to the second."""

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, asyncio.CancelledError):
            while data := await reader.read(100):
                writer.write(data)
        writer.close()

    server = await asyncio.start_server(echo, HOST, 0)
    port = server.sockets[0].getsockname()[1]
    async with server:
        with Proxies([1, port], refuse=refuse) as proxies:
            file = directory / "links"
            proxies.write_map(file, 1)
            yield proxies, json.loads(file.read_text())[str(port)]


async def ends(stream: Stream) -> bool:
    """Whether the other side closes the connection."""
    try:
        return await stream[0].read(1) == b""
    except ConnectionError:
        return True
    finally:
        stream[1].close()


async def echoes(stream: Stream, data: bytes, seconds: float | None = None) -> bool:
    """Whether the data comes back; within `seconds`, for data that must not."""
    reader, writer = stream
    writer.write(data)
    try:
        async with asyncio.timeout(seconds):
            return await reader.readexactly(len(data)) == data
    except TimeoutError:
        return False


@pytest.mark.parametrize("way", [(1, 2), (2, 1)], ids=["request", "answer"])
async def test_stopped_data_arrives_later(tmp_path: Path, way: tuple[int, int]) -> None:
    async with joined(tmp_path) as (proxies, port):
        stream = await asyncio.open_connection(HOST, port)
        assert await echoes(stream, b"one")
        await asyncio.to_thread(proxies.drop, *way)
        assert not await echoes(stream, b"two", 0.2)
        await asyncio.to_thread(proxies.stop_dropping, *way)
        assert await stream[0].readexactly(3) == b"two"
        stream[1].close()


async def test_two_cuts_need_two_repairs(tmp_path: Path) -> None:
    async with joined(tmp_path) as (proxies, port):
        for _ in range(2):
            await asyncio.to_thread(proxies.cut, 2)
        await asyncio.to_thread(proxies.heal, 2)
        stream = await asyncio.open_connection(HOST, port)
        assert not await echoes(stream, b"one", 0.2)
        await asyncio.to_thread(proxies.heal, 2)
        assert await stream[0].readexactly(3) == b"one"
        stream[1].close()


async def test_a_slow_node_still_answers(tmp_path: Path) -> None:
    async with joined(tmp_path) as (proxies, port):
        await asyncio.to_thread(proxies.slow, 2)
        stream = await asyncio.open_connection(HOST, port)
        assert await echoes(stream, b"one")
        stream[1].close()


async def test_snap_breaks_connections(tmp_path: Path) -> None:
    async with joined(tmp_path) as (proxies, port):
        stream = await asyncio.open_connection(HOST, port)
        assert await echoes(stream, b"one")
        await asyncio.to_thread(proxies.snap, 1)
        with pytest.raises((ConnectionResetError, asyncio.IncompleteReadError)):
            await stream[0].readexactly(1)
        stream[1].close()


async def test_a_redirected_node_connects_to_the_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kind = asyncio.BaseEventLoop
    monkeypatch.setattr(kind, "create_connection", kind.create_connection)
    async with joined(tmp_path) as (proxies, port):
        (real,) = json.loads((tmp_path / "links").read_text())
        redirect_links(tmp_path / "links")
        await asyncio.to_thread(proxies.cut, 2)
        stream = await asyncio.open_connection(HOST, int(real))
        assert not await echoes(stream, b"one", 0.2)
        assert stream[1].get_extra_info("peername")[1] == port
        stream[1].close()


async def test_refusing_breaks_connections_in_one_direction(tmp_path: Path) -> None:
    async with joined(tmp_path, refuse=True) as (proxies, port):
        stream = await asyncio.open_connection(HOST, port)
        await asyncio.to_thread(proxies.drop, 2, 1)
        assert await echoes(stream, b"one"), "the answers pass"
        await asyncio.to_thread(proxies.drop, 1, 2)
        assert await ends(stream)
        assert await ends(await asyncio.open_connection(HOST, port))
        await asyncio.to_thread(proxies.stop_dropping, 1, 2)
        stream = await asyncio.open_connection(HOST, port)
        assert await echoes(stream, b"two")
        stream[1].close()
