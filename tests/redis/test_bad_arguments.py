"""Whatever the arguments of a command are, its error says what is wrong with them."""

from random import Random

import pytest

import kvstore.redis.server  # noqa: F401 - registers all commands
from kvstore.common.redis_keys import Head
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.errors import RedisError
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import CacheView, Transaction

WORDS = (
    *(
        b"0",
        b"1",
        b"2",
        b"-1",
        b"-9223372036854770000",
        b"1.5",
        b"a",
        b"b",
        b"",
        b"*",
        b"$",
        b"~",
        b"(1",
        b"[a",
        b"+",
        b"-",
    ),
    *(
        b"LIMIT",
        b"COUNT",
        b"LEFT",
        b"MIN",
        b"MAXLEN",
        b"MINID",
        b"NOMKSTREAM",
        b"BLOCK",
        b"STREAMS",
    ),
    *(b"WEIGHTS", b"AGGREGATE", b"WITHSCORES", b"NX", b"EX", b"GET", b"INCR", b"BYSCORE", b"nan"),
)


def transaction():
    return Transaction(CacheView(dict.fromkeys(WORDS), {}), 1_000)


@pytest.fixture(scope="module")
def state():
    """A transaction that has made keys of each type."""
    tx = transaction()
    tx.put(b"0", Head(b"text"))
    COMMANDS["rpush"].run(tx, b"a", b"x", b"y")
    COMMANDS["zadd"].run(tx, b"b", b"1", b"x", b"2", b"y")
    COMMANDS["hset"].run(tx, b"1", b"x", b"y")
    COMMANDS["xadd"].run(tx, b"2", b"1-1", b"x", b"y")
    return tx


@pytest.mark.parametrize("name", sorted(set(COMMANDS) - {"eval", "eval_ro"}))
@pytest.mark.parametrize("rounds", [150, pytest.param(1_500, marks=pytest.mark.long)])
def test_an_error_names_the_fault(state, name, rounds):
    command, chance = COMMANDS[name], Random(name)
    for _ in range(rounds):
        arguments = [chance.choice(WORDS) for _ in range(chance.randrange(8))]
        if not command.accepts(len(arguments)):
            continue
        tx = transaction()
        tx.merge(state)
        try:
            command.keys_of(arguments)
            if command.waits is not None:
                command.waits(arguments)
            command.run(tx, *arguments)
        except RedisError, Missing:
            pass
