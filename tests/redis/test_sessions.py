"""What a connection keeps from one command to the next, and what it may do to others."""

import asyncio
import socket
from types import SimpleNamespace

import pytest
from redis.exceptions import ResponseError

from kvstore.redis.execution.groups import Group
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_transaction_may_select_its_database(gateways):
    db = await gateways.client(await gateways.open(), single_connection_client=True)
    async with db.pipeline() as pipe:
        pipe.select(5)
        pipe.set("a", 1)
        assert await pipe.execute() == [True, True]
    assert await db.get("a") == b"1"
    await db.select(0)
    assert await db.get("a") is None
    async with db.pipeline() as pipe:
        pipe.set("a", 0).select(5)
        pipe.set("a", 5)
        with pytest.raises(ResponseError, match="keys of one database only"):
            await pipe.execute()
        pipe.select(99)
        pipe.set("b", 1)
        answers = await pipe.execute(raise_on_error=False)
    assert "out of range" in str(answers[0])
    assert await db.mget("a", "b") == [None, b"1"]


def blocked_commands(gateways):
    sessions = gateways.servers[0].gateway.sessions.values()
    return sum(one.blocked is not None and one.blocked.is_parked for one in sessions)


async def test_a_push_tries_only_the_blocked_clients_that_get_something(gateways, monkeypatch):
    runs = []
    run_one = Group._run_one
    monkeypatch.setattr(Group, "_run_one", lambda *given: runs.append(given) or run_one(*given))
    port = await gateways.open()
    waiting = []
    for number in range(30):
        waiting.append(await asyncio.open_connection("127.0.0.1", port))
        waiting[-1][1].write(b"BRPOP jobs 0\r\n")
        await until(lambda n=number: blocked_commands(gateways) > n, "a client waits")
    db = await gateways.client(port)
    runs.clear()
    for item in range(3):
        await db.lpush("jobs", item)
        assert await waiting[item][0].readexactly(21) == b"*2\r\n$4\r\njobs\r\n$1\r\n%d\r\n" % item
    assert len(runs) < 15
    for _, writer in waiting:
        writer.close()


async def test_a_client_that_blocks_while_the_watch_is_reset_gets_its_item(gateways, monkeypatch):
    db = await gateways.client(await gateways.open(), retry=None)  # a retry would find the item
    other = await gateways.client(await gateways.open())
    await db.ping()
    partition = (await gateways.servers[0].gateway.realm()).database(0).partition([b"jobs"])
    commit = partition._committer.commit
    on_notification = partition._on_notification
    was_reset = asyncio.Event()

    async def reset_instead(_event):
        await on_notification(SimpleNamespace(type="reset"))
        was_reset.set()

    async def commit_slowly(group):
        await commit(group)
        if not was_reset.is_set():
            await other.lpush("jobs", "job")
            await was_reset.wait()

    monkeypatch.setattr(partition, "_on_notification", reset_instead)
    monkeypatch.setattr(partition._committer, "commit", commit_slowly)
    assert list(await db.brpop("jobs")) == [b"jobs", b"job"]


async def test_a_client_that_has_vanished_is_noticed(gateways, db):
    await db.ping()
    (session,) = gateways.servers[0].gateway.sessions.values()
    sock = session._transport.get_extra_info("socket")
    assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_names_of_clients_are_plain(db):
    with pytest.raises(ResponseError, match="cannot contain spaces"):
        await db.execute_command("HELLO", 3, "SETNAME", b"\xff")
    await db.client_setname("worker-1")
    assert "worker-1" in {one["name"] for one in await db.client_list()}
