"""Commands that arrive before a half-close or before invalid input, compared with Redis."""

import asyncio
import shutil
import socket
import subprocess
import sys

import pytest

from tests.support.waiting import WAIT_S, until, wait_for

CASES = {
    "nothing": (b"", b""),
    "commands": (b"SET a 1\r\nGET a\r\n", b"+OK\r\n$1\r\n1\r\n"),
    "several batches": (b"SETNX b 1\r\n" * 200, b":1\r\n" + b":0\r\n" * 199),
    "incomplete command": (b"INCR c\r\n*2\r\n$4\r\nINCR\r\n$1", b":1\r\n"),
    "transaction": (b"MULTI\r\nINCR d\r\nEXEC\r\n", b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n"),
    "open transaction": (b"MULTI\r\nINCR never\r\n", b"+OK\r\n+QUEUED\r\n"),
    "script": (b"EVAL 'return 7' 0\r\n", b":7\r\n"),
    "pop that finds an item": (
        b"RPUSH e x\r\nBLPOP e 0\r\nPING\r\n",
        b":1\r\n*2\r\n$1\r\ne\r\n$1\r\nx\r\n+PONG\r\n",
    ),
    "pop that blocks": (b"PING\r\nBLPOP f 0\r\nINCR never\r\n", b"+PONG\r\n"),
    "subscription": (b"SUBSCRIBE g\r\n", b"*3\r\n$9\r\nsubscribe\r\n$1\r\ng\r\n:1\r\n"),
    "invalid input": (
        b"INCR h\r\n*x\r\nINCR never\r\n",
        b":1\r\n-ERR Protocol error: invalid multibulk length\r\n",
    ),
    "skipped commands": (b"EXISTS never\r\n", b":0\r\n"),
}
EXPECTED = {name: replies for name, (_, replies) in CASES.items()}


async def replies_of(connect):
    replies = {}
    for name, (requests, _) in CASES.items():
        reader, writer = await connect()
        writer.write(requests)
        writer.write_eof()
        replies[name] = await asyncio.wait_for(reader.read(), WAIT_S)
        writer.close()
    return replies


@pytest.mark.virtual_time
async def test_commands_before_a_half_close_are_answered(gateways):
    port = await gateways.open()
    assert await replies_of(lambda: asyncio.open_connection("127.0.0.1", port)) == EXPECTED


@pytest.fixture
def real_redis(tmp_path_factory):
    """The path of the socket of a real Redis server."""
    path = str(tmp_path_factory.mktemp("r") / "s")
    command = ["redis-server", "--port", "0", "--unixsocket", path, "--save", ""]

    def is_listening():
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(path) == 0

    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            wait_for(is_listening, "Redis listens")
            yield path
        finally:
            server.kill()


@pytest.mark.skipif(sys.platform != "linux", reason="elsewhere a half-close races with the close")
@pytest.mark.skipif(not shutil.which("redis-server"), reason="there is no redis-server on PATH")
async def test_redis_gives_the_same_replies(real_redis):
    assert await replies_of(lambda: asyncio.open_unix_connection(real_redis)) == EXPECTED


@pytest.mark.virtual_time
async def test_a_blocked_client_that_closes_takes_no_item(gateways):
    port = await gateways.open()
    database = (await gateways.servers[0].gateway.realm()).database(0)
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"BLPOP jobs 0\r\n")
    await until(lambda: database.waiting, "the command blocks")
    writer.write_eof()
    assert await reader.read() == b""
    writer.close()
    db = await gateways.client(port)
    await db.rpush("jobs", "job")
    assert await db.llen("jobs") == 1


@pytest.mark.virtual_time
@pytest.mark.parametrize("client", ["closes before the push", "gives up waiting"])
async def test_a_client_that_closes_while_the_nodes_are_slow_takes_no_item(
    gateways, db, monkeypatch, client
):
    gateway = gateways.servers[0].gateway
    await db.rpush("jobs", "job")
    await db.blpop("jobs" if client == "closes before the push" else "other", 0.01)
    partition = (await gateway.realm()).database(0).partition([])
    (store,) = gateway.stores
    commit, is_slow, has_recovered = store.commit, asyncio.Event(), asyncio.Event()

    async def slow_commit(writes):
        is_slow.set()
        await has_recovered.wait()
        return await commit(writes)

    monkeypatch.setattr(store, "commit", slow_commit)
    writes = [asyncio.create_task(db.set("key", 1))]
    await is_slow.wait()
    _, writer = await asyncio.open_connection("127.0.0.1", db.get_connection_kwargs()["port"])
    writer.write(b"BLPOP jobs 0\r\n")
    await until(lambda: partition._queue, "the command waits for a group")
    (worker,) = [session for session in gateway.sessions.values() if session.blocked]
    if client == "gives up waiting":
        await asyncio.sleep(5)
    writer.close()
    await until(lambda: worker._has_input_ended, "the gateway sees the end of the input")
    if client == "closes before the push":
        queued = len(partition._queue)
        writes.append(asyncio.create_task(db.rpush("jobs", "job")))
        await until(lambda: len(partition._queue) > queued, "the push joins the same group")
    has_recovered.set()
    await asyncio.gather(*writes)
    await until(lambda: worker.id not in gateway.sessions, "the session ends")
    assert await db.lrange("jobs", 0, -1) == [b"job"]
