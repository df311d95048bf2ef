"""Commands that iterate over all keys of a database."""

import asyncio
import random
from functools import partial
from typing import Any, Final

from kvstore.common.redis_keys import decode_fields, encode
from kvstore.redis.commands.scans import IN_STORE, Scan, of_kind
from kvstore.redis.protocol.patterns import literal_prefix, matcher
from kvstore.redis.protocol.replies import OK
from kvstore.redis.session import Session
from kvstore.redis.session_table import session_command

RANDOM_KEYS: Final = 1_000
"""RANDOMKEY chooses among this many keys."""


@session_command("dbsize", 1, in_multi="twin")
async def dbsize(session: Session) -> Any:
    """DBSIZE. It reads all keys."""
    database = await session.claimed_database()
    return await database.size()


@session_command("keys", 2, in_multi="twin")
async def keys(session: Session, pattern: bytes) -> Any:
    """KEYS pattern."""
    match = matcher(pattern)
    database = await session.claimed_database()
    return [
        name
        async for names in database.all_names(literal_prefix(pattern))
        for name in names
        if match(name)
    ]


@session_command("randomkey", 1, in_multi="twin")
async def randomkey(session: Session) -> Any:
    """RANDOMKEY. Chooses among the first `RANDOM_KEYS` keys of the database."""
    database = await session.claimed_database()
    names, _ = await database.page(b"", RANDOM_KEYS)
    return random.choice(names) if names else None


@session_command("flushdb", -1, in_multi="never")
async def flushdb(session: Session, *_: bytes) -> Any:
    """FLUSHDB [ASYNC | SYNC]."""
    database = await session.claimed_database()
    await database.flushes.flush()
    return OK


@session_command("flushall", -1, in_multi="never")
async def flushall(session: Session, *_: bytes) -> Any:
    """FLUSHALL [ASYNC | SYNC]."""
    assert session.realm is not None
    databases = session.realm.all_databases()
    await asyncio.gather(*(one.layout.check() for one in databases))
    flushes = [one.flushes.flush() for one in databases]
    for error in await asyncio.gather(*flushes, return_exceptions=True):  # wait for all of them
        if error is not None:
            raise error
    return OK


@session_command("scan", -2, in_multi="twin")
async def scan(session: Session, cursor: bytes, *rest: bytes) -> Any:
    """SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]."""
    database = await session.claimed_database()
    wanted = Scan.read(database.cursors, cursor, rest, typed=True)
    prefix = literal_prefix(wanted.pattern)
    after = b""
    if (place := wanted.position(IN_STORE)) is not None:
        old, after = decode_fields(place)
        if prefix.startswith(old):
            prefix = old
        else:  # the pattern has changed: the scan begins again, with all keys
            prefix = b""
            after = b""
    names, after = await database.page(after, wanted.number, prefix)
    names = [*filter(matcher(wanted.pattern), names)]
    if wanted.kind is not None:
        names = [
            name
            for name in names
            if await database.partition([name]).read(
                partial(of_kind, names=[name], kind=wanted.kind), [name]
            )
        ]
    number = database.cursors.number_for(IN_STORE + encode([prefix, after])) if after else 0
    return [b"%d" % number, names]
