"""Clients that send what no library does, while the commands of others go on."""

import asyncio
from contextlib import suppress
from random import Random

import hiredis
import pytest

import kvstore.redis.server  # noqa: F401 - registers all commands
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.session_table import SESSION_COMMANDS

pytestmark = pytest.mark.virtual_time

ENDS = {"quit", "shutdown"}
"""Commands that end the connection."""

FLUSHES = {"flushall", "flushdb", "select", "swapdb"}
"""Commands that would harm the key of the others."""

WORDS = [
    *(
        b"0",
        b"1",
        b"-1",
        b"2",
        b"3",
        b"99",
        b"x",
        b"",
        b"*",
        b"a",
        b"b",
        b"[a",
        b"\xff\n",
        b"1e400",
    ),
    *(b"ID", b"LIST", b"SETNAME", b"INFO", b"GET", b"SET", b"COUNT", b"MATCH", b"TYPE", b"LOAD"),
    *(b"EXISTS", b"AUTH", b"ADDR", b"SKIPME", b"WITHSCORES", b"LIMIT", b"EX", b"NX", b"STREAMS"),
    *(b"return 0/0", b"return redis.call(unpack(ARGV))", b"0.01", b"9223372036854775808"),
]


def command(chance):
    names = sorted({*COMMANDS, *SESSION_COMMANDS} - ENDS - FLUSHES)
    words = [chance.choice(WORDS) for _ in range(chance.randrange(6))]
    return [chance.choice(names).encode(), *words]


def mangled(chance):
    """A command with some bytes that are changed, gone or doubled."""
    data = bytearray(hiredis.pack_command(tuple(command(chance))))
    for _ in range(chance.randrange(4)):
        at = chance.randrange(len(data))
        data[at : at + chance.randrange(3)] = chance.randbytes(chance.randrange(3))
    return bytes(data)


async def stranger(port, chance):
    """Send valid commands and others, and leave at any moment."""
    for _ in range(12):
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        with suppress(ConnectionError):
            writer.write(b"".join([mangled(chance) for _ in range(chance.randrange(1, 12))]))
            if chance.random() < 0.5:
                with suppress(TimeoutError):
                    await asyncio.wait_for(reader.read(1_000), 0.02)
        writer.close()


@pytest.mark.parametrize("seed", range(3))
async def test_others_go_on(gateways, caplog, seed):
    port = await gateways.open()
    db = await gateways.client(port, db=15)
    strangers = [asyncio.create_task(stranger(port, Random(10 * seed + n))) for n in range(6)]
    count = 0
    while not all(one.done() for one in strangers):
        count += 1
        assert await db.incr("own") == count
    await asyncio.gather(*strangers)
    assert await db.incr("own") == count + 1
    assert "unexpected" not in caplog.text


@pytest.mark.long
async def test_every_command_gets_an_answer(gateways, caplog):
    """Whatever its arguments are, none closes the connection or leaves it without an answer."""
    reader, writer = await asyncio.open_connection("127.0.0.1", await gateways.open())
    blocking = {name for name, one in COMMANDS.items() if one.waits is not None}
    for name in sorted({*COMMANDS, *SESSION_COMMANDS} - blocking - ENDS - {"reset"}):
        chance = Random(name)
        for _ in range(4):
            words = [chance.choice(WORDS) for _ in range(chance.randrange(6))]
            writer.write(hiredis.pack_command((name, *words)) + b"RESET\r\n")
            answer = await asyncio.wait_for(reader.readuntil(b"+RESET\r\n"), 30)
            assert len(answer) > 8, (name, words)
    writer.close()
    assert "unexpected" not in caplog.text
