"""MULTI and WATCH, and SCRIPT, which manages the cache of scripts for EVALSHA."""

from contextlib import suppress
from typing import Any

from kvstore.redis.commands.calls import Call, Calls
from kvstore.redis.commands.table import Command, integer
from kvstore.redis.errors import RedisError
from kvstore.redis.protocol.replies import OK
from kvstore.redis.session import Session
from kvstore.redis.session_table import SessionCommand, session_command, unknown
from kvstore.redis.storage.transaction import Transaction


@session_command("multi", 1, in_multi="now")
async def multi(session: Session) -> Any:
    """MULTI."""
    if session.queued is not None:
        raise RedisError("ERR MULTI calls can not be nested")
    session.queued = []
    session.has_queue_error = False
    return OK


@session_command("discard", 1, in_multi="now")
async def discard(session: Session) -> Any:
    """DISCARD."""
    if session.queued is None:
        raise RedisError("ERR DISCARD without MULTI")
    session.queued = None
    session.watched.clear()
    return OK


@session_command("watch", -2, in_multi="now")
async def watch(session: Session, *names: bytes) -> Any:
    """WATCH key [key ...]."""
    if session.queued is not None:
        raise RedisError("ERR WATCH inside MULTI is not allowed")
    database = await session.claimed_database()
    partition = database.partition(names)
    for name, watched in zip(names, await partition.watch(names), strict=True):
        session.watched.setdefault(name, (partition, watched))
    return OK


@session_command("unwatch", 1)
async def unwatch(session: Session) -> Any:
    """UNWATCH."""
    session.watched.clear()
    return OK


@session_command("exec", 1, in_multi="now")
async def exec_(session: Session) -> Any:
    """EXEC."""
    if session.queued is None:
        raise RedisError("ERR EXEC without MULTI")
    queued = session.queued
    watched = dict(session.watched)
    calls: list[Call] = [(one, rest) for one, rest in queued if isinstance(one, Command)]
    session.queued = None
    session.watched.clear()
    if session.has_queue_error:
        raise RedisError("EXECABORT Transaction discarded because of previous errors.")
    answers: Any = []
    if calls or watched:
        answers = await _execute(session, _number_of(session, queued), calls, watched)
    if isinstance(answers, RedisError | None) or len(calls) == len(queued):
        return answers
    own = iter(answers)
    return [
        next(own) if isinstance(one, Command) else await _answer_of(session, one, rest)
        for one, rest in queued
    ]


def _number_of(session: Session, queued: list[Call | tuple[SessionCommand, list[bytes]]]) -> int:
    """Return the number of the database that the commands queued in a MULTI use.

    A queued ``SELECT`` changes the database for the commands after it.

    Raises:
        RedisError: the commands use more than one database.
    """
    assert session.realm is not None
    number = session.number
    numbers = set()
    for one, rest in queued:
        if isinstance(one, Command):
            numbers.add(number)
        elif one.name == "select":
            with suppress(RedisError):  # the command gets this error when it runs
                number = session.realm.database(integer(rest[0])).number
    if len(numbers) > 1:
        raise _too_many_databases()
    return numbers.pop() if numbers else session.number


def _too_many_databases() -> RedisError:
    return RedisError(
        "CROSSSLOT a transaction can use keys of one database only, because each database is"
        " stored on its own nodes; nothing was written"
    )


async def _answer_of(session: Session, command: SessionCommand, arguments: list[bytes]) -> Any:
    try:
        return (await command.run(session, *arguments))[0]
    except RedisError as error:
        return error


async def _execute(
    session: Session, number: int, calls: list[Call], watched: dict[bytes, Any]
) -> Any:
    assert session.realm is not None
    names = []
    for one, arguments in calls:
        with suppress(RedisError):  # the command gets this error when it runs
            names += one.keys_of(arguments)
    database = session.realm.database(number)
    await database.layout.claim()
    partition = database.partition([*names, *watched])
    if any(where.tag != partition.tag for where, _ in watched.values()):
        raise _too_many_databases()

    run_calls = Calls(calls)

    def run(tx: Transaction) -> Any:
        tx.find_all(watched)
        if not all(tx.is_unchanged(name, found) for name, (_, found) in watched.items()):
            return None
        return run_calls(tx)

    reads = all(one.reads for one, _ in calls)
    return await session.run(partition, run, [*names, *watched], reads=reads)


@session_command("script", -2)
async def script(session: Session, what: bytes, *rest: bytes) -> Any:
    """SCRIPT LOAD script | EXISTS sha1 ... | FLUSH."""
    from kvstore.redis.lua.compiler import compile_script

    assert session.realm is not None
    known = session.realm.scripts
    match what.upper():
        case b"LOAD" if len(rest) == 1:
            compile_script(rest[0])
            return session.realm.keep_script(rest[0])
        case b"EXISTS" if rest:
            return [known.get(name.lower()) is not None for name in rest]
        case b"FLUSH":
            known.clear()
            return OK
        case b"KILL":
            raise RedisError("NOTBUSY No scripts in execution right now.")
        case _:
            raise unknown("SCRIPT", what)
