"""Real Lua processes that exit, are killed, cannot start, or lose their client."""

import asyncio
import os
import signal
import socket
import struct
import sys

import pytest
from redis.exceptions import ResponseError

from kvstore.redis.lua import process
from kvstore.redis.lua.pool_state import PROCESSES_MAX, Phase
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

COUNT = "return redis.call('INCR', KEYS[1])", 1, "count"


async def phases_of(gateways):
    return (await gateways.servers[0].gateway.realm()).processes.state.phases


async def test_an_idle_process_exits_and_the_next_script_gets_a_new_one(gateways, db, monkeypatch):
    """Coverage sees the worker only here: a process that is killed loses its measurements."""
    monkeypatch.setattr(process, "IDLE_S_MAX", 0.2)
    await db.rpush("list", *range(3_000))
    script = (
        "redis.call('SCAN', 0) redis.call('PUBLISH', 'news', 1) return redis.call('RPOP', 'list')"
    )
    assert await db.eval(script, 0) == b"2999"
    (child,) = await phases_of(gateways)
    await until(lambda: child._process.poll() is not None, "the process exits")
    assert child._process.returncode == 0
    assert await db.eval(*COUNT) == 1


@pytest.mark.long
async def test_a_script_is_not_blamed_if_its_process_dies_before_it_begins(
    gateways, db, monkeypatch
):
    assert await db.eval(*COUNT) == 1
    (child,) = await phases_of(gateways)
    send = child.send

    def send_and_kill(job):
        child._process.send_signal(signal.SIGSTOP)
        os.waitpid(child._process.pid, os.WUNTRACED)
        send(job)
        child._process.kill()

    monkeypatch.setattr(child, "send", send_and_kill)
    assert await db.eval(*COUNT) == 2


@pytest.mark.long
async def test_clients_may_disconnect_while_a_process_starts(gateways, db):
    gateway = gateways.servers[0].gateway
    phases = await phases_of(gateways)
    port = db.get_connection_kwargs()["port"]
    for _ in range(PROCESSES_MAX + 1):
        _, writer = await asyncio.open_connection("127.0.0.1", port)
        reset_on_close = struct.pack("ii", 1, 0)
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, reset_on_close
        )
        writer.write(b"EVAL 'return 1' 0\r\n")
        await until(lambda: phases, "a process starts")
        writer.transport.abort()
        await until(lambda: not gateway.sessions, "the session ends")
    assert await db.eval(*COUNT) == 1
    await until(lambda: {*phases.values()} == {Phase.IDLE}, "all processes are idle")


@pytest.mark.cold_start
@pytest.mark.parametrize("program", ["false", "/no/such/python"])
async def test_a_process_that_cannot_start_fails_the_whole_transaction(db, monkeypatch, program):
    monkeypatch.setattr(sys, "executable", program)
    with pytest.raises(ResponseError, match="cannot start a process for scripts"):
        await db.pipeline().set("key", 1).eval(*COUNT).execute()
    assert await db.exists("key") == 0
    pipeline = db.pipeline(transaction=False).set("key", 1).eval(*COUNT).incr("key")
    first, error, last = await pipeline.execute(raise_on_error=False)
    assert (first, last) == (True, 2)
    assert "cannot start" in str(error)
