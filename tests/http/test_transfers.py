"""Memory is bounded however many transfers run, and those that wait or stall harm no others."""

import asyncio
import os
import random
import socket
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, closing
from types import SimpleNamespace

import pytest

from kvstore.client.large_values.uploads import Upload
from kvstore.cluster.large_values import ABANDONED_AFTER_MS, PART_BYTES
from kvstore.http import HttpSettings, transfers
from kvstore.http.spool import BLOCK_BYTES, Buffer, Spool
from tests.support.http_harness import serving
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

DATA = os.urandom(3 * PART_BYTES + 4_321)
GET = b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n"
PUT = b"PUT /v1/kv/other HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(DATA)


@asynccontextmanager
async def serving_value(memory_bytes):
    settings = HttpSettings(spool_memory_bytes_max=memory_bytes)
    async with running() as real, serving(settings=settings, view=real.node) as http:
        assert (await http.ask("PUT", "/v1/kv/k", DATA)).status == 201
        yield http
        spool = http.app.context.spool
        await until(lambda: spool.memory_bytes == spool.file_bytes == 0, "all buffers are freed")


@asynccontextmanager
async def exhausted(*semaphores):
    async with AsyncExitStack() as stack:
        for semaphore in semaphores:
            while not semaphore.locked():
                await stack.enter_async_context(semaphore)
        yield


async def connect_with_small_buffer(stack, http):
    """Connect so that the kernel takes little of a response that the client does not read."""
    connection = await stack.enter_async_context(http.connect())
    await connection.send(b"GET /v1/kv/absent HTTP/1.1\r\nHost: localhost\r\n\r\n")
    await connection.answer()
    for each in http.runner._connections:
        sock = each.transport.get_extra_info("socket")
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 65_536)
    return connection


async def test_buffers_return_what_was_written_and_keep_the_budget(tmp_path):
    chance = random.Random(1)
    spool = Spool(3 * BLOCK_BYTES, tmp_path)
    pairs = [(Buffer(spool), bytearray()) for _ in range(3)]
    for _ in range(150):
        buffer, model = chance.choice(pairs)
        size = chance.choice([0, 1, 50_000, BLOCK_BYTES, 2 * BLOCK_BYTES + 1])
        if chance.random() < 0.6:
            data = chance.randbytes(size)
            await buffer.write(data)
            model += data
        else:
            assert await buffer.read(size) == model[:size]
            del model[:size]
        assert buffer.size == len(model)
        assert spool.memory_bytes <= 3 * BLOCK_BYTES
    assert spool.file_bytes
    for buffer, _ in pairs:
        buffer.close()
    assert spool.memory_bytes == spool.file_bytes == 0


async def test_bytes_stay_in_memory_if_the_file_cannot_be_written(tmp_path):
    spool = Spool(0, tmp_path / "missing")
    with closing(Buffer(spool)) as buffer:
        await buffer.write(b"abc")
        assert spool.file_bytes == 0
        assert await buffer.read(3) == b"abc"


async def test_the_file_leaves_half_of_the_room_above_the_reserve(tmp_path, monkeypatch):
    reserve = 100 * BLOCK_BYTES
    spool = Spool(0, tmp_path, reserve)

    def disk_usage(_):
        return SimpleNamespace(free=reserve + 8 * BLOCK_BYTES - spool.disk_bytes)

    monkeypatch.setattr("shutil.disk_usage", disk_usage)
    with closing(Buffer(spool)) as buffer:
        for at in range(0, 10 * BLOCK_BYTES, BLOCK_BYTES):
            await buffer.write(DATA[at : at + BLOCK_BYTES])
        assert spool.disk_bytes == 4 * BLOCK_BYTES
        assert await buffer.read(buffer.size) == DATA[: 10 * BLOCK_BYTES]


async def test_the_file_shrinks_while_its_last_block_is_in_use_and_has_a_metric():
    async with serving_value(0) as http:
        spool = http.app.context.spool
        with closing(Buffer(spool)) as last:
            with closing(Buffer(spool)) as first:
                await first.write(DATA)
                await last.write(b"last")
                assert spool.disk_bytes > len(DATA)
            await spool.wait_for_writes()
            assert os.fstat(spool._file._file.fileno()).st_size <= BLOCK_BYTES
            metrics = (await http.ask("GET", "/metrics")).body
            assert b"kvstore_http_temporary_file_bytes %d.0" % BLOCK_BYTES in metrics
            assert await last.read(4) == b"last"


async def test_stalled_transfers_keep_the_budget_and_block_no_others(monkeypatch):
    monkeypatch.setattr(transfers, "PARTS_MAX", 1)
    async with serving_value(PART_BYTES) as http, AsyncExitStack() as stack:
        context = http.app.context
        stalled = [await connect_with_small_buffer(stack, http) for _ in range(4)]
        cut = 2 * PART_BYTES - 1
        for connection, request in zip(stalled, 2 * [GET, PUT + DATA[:cut]], strict=True):
            await connection.send(request)
        await until(lambda: context.spool.file_bytes > 3 * PART_BYTES, "the file has the excess")
        assert (await http.ask("PUT", "/v1/kv/new", DATA)).status == 201
        assert (await http.ask("GET", "/v1/kv/new")).body == DATA
        assert context.downloads.count == context.uploads.count == 2
        assert context.spool.memory_bytes <= PART_BYTES

        download, upload = stalled[:2]  # the other two disconnect
        assert (await download.answer()).body == DATA
        await upload.send(DATA[cut:])
        assert (await upload.answer()).status == 201
        assert (await http.ask("GET", "/v1/kv/other")).body == DATA


async def test_concurrent_uploads_share_the_parts(monkeypatch):
    monkeypatch.setattr(transfers, "PARTS_MAX", 2)
    store = Upload.store
    sizes = []

    def recording(upload, parts, deadline):
        sizes.append(len(parts))
        return store(upload, parts, deadline)

    monkeypatch.setattr(Upload, "store", recording)
    async with serving_value(16 * PART_BYTES) as http:
        assert sizes == [2, 2]
        sizes.clear()
        with http.app.context.uploads.counted():
            await http.ask("PUT", "/v1/kv/k", DATA)
        assert sizes == [1, 1, 1, 1]


@pytest.mark.long
async def test_waiting_transfers_neither_time_out_nor_lose_their_parts():
    async with serving_value(16 * PART_BYTES) as http, http.connect() as uploader:
        context = http.app.context
        await uploader.send(PUT + DATA[:-1])
        await until(lambda: context.spool.memory_bytes > 2 * PART_BYTES, "the upload has begun")
        async with exhausted(context.downloads.step_permits, context.uploads.step_permits):
            download = asyncio.create_task(http.ask("GET", "/v1/kv/k"))
            await uploader.send(DATA[-1:])
            upload = asyncio.create_task(uploader.answer())
            await until(lambda: context.downloads.count and context.uploads.count, "both wait")
            assert (await http.ask("DELETE", "/v1/kv/k")).status == 204
            done, _ = await asyncio.wait([download, upload], timeout=1.5 * ABANDONED_AFTER_MS / 1e3)
            assert not done
        assert (await download).body == DATA
        assert (await upload).status == 201


async def test_a_large_response_that_is_not_read_keeps_the_budget():
    async with serving_value(0) as http, AsyncExitStack() as stack:
        await http.ask("PUT", "/v1/kv/k", DATA[:PART_BYTES])
        connection = await connect_with_small_buffer(stack, http)
        await connection.send(GET + GET)
        await until(lambda: http.app.context.spool.file_bytes, "the file has the response")
        for _ in range(2):
            assert (await connection.answer()).body == DATA[:PART_BYTES]


async def test_a_response_that_waits_for_the_file_is_in_memory_only_once(monkeypatch):
    waiting = []

    async def never_stored(spool, data):
        waiting.append(len(data))
        await asyncio.Event().wait()

    async with serving_value(0) as http, http.connect() as connection:
        await http.ask("PUT", "/v1/kv/k", DATA[:PART_BYTES])
        monkeypatch.setattr(Spool, "store", never_stored)
        # A thread would keep the body until it is scheduled again.
        monkeypatch.setattr("kvstore.http.context.OFFLOAD_BYTES_MIN", 2 * PART_BYTES)
        tracemalloc.start()
        try:
            await connection.send(b"GET /v1/kv?values=1 HTTP/1.1\r\nHost: localhost\r\n\r\n")
            await until(lambda: waiting, "the response waits")
            allocated, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        assert waiting[0] < allocated < 1.9 * waiting[0]
