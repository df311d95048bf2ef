"""Commands that authenticate, configure, list and end connections."""

import asyncio
from collections.abc import Sequence
from typing import Any, Final

from kvstore.redis.commands.table import Options, integer
from kvstore.redis.errors import RedisError, syntax_error
from kvstore.redis.execution.units import TIMED_OUT
from kvstore.redis.protocol.replies import OK, PONG, VERSION, Status
from kvstore.redis.session import Session
from kvstore.redis.session_table import session_command, unknown


@session_command("ping", -1)
async def ping(session: Session, *text: bytes) -> Any:
    """PING [message]."""
    if session.protocol == 2 and (session.channels or session.patterns):
        return [b"pong", text[0] if text else b""]
    return text[0] if text else PONG


@session_command("echo", 2)
async def echo(_: Session, text: bytes) -> Any:
    """ECHO message."""
    return text


@session_command("quit", -1, in_multi="now", is_open=True)
async def quit_(session: Session, *_: bytes) -> Any:
    """QUIT."""
    session.ends = True
    return OK


@session_command("auth", -2, in_multi="never", is_open=True)
async def auth(session: Session, *words: bytes) -> Any:
    """AUTH [username] password. The password is an access token of the cluster."""
    if len(words) > 2:
        raise syntax_error()
    await _sign_in(session, words[-1])
    return OK


async def _sign_in(session: Session, password: bytes) -> None:
    realm = await session.gateway.sign_in(password.decode(errors="replace"))
    session.unsubscribe_all()
    session.realm = realm


@session_command("hello", -1, in_multi="never", is_open=True)
async def hello(session: Session, *arguments: bytes) -> Any:
    """HELLO [protover [AUTH username password] [SETNAME clientname]]."""
    protocol = session.protocol
    if arguments:
        if arguments[0] not in (b"2", b"3"):
            raise RedisError("NOPROTO unsupported protocol version")
        protocol = int(arguments[0])
        options = Options(arguments[1:])
        password = options.values("AUTH", 2)
        name = options.value("SETNAME")
        options.end()
        if password is not None:
            await _sign_in(session, password[1])
        if name is not None:
            _set_name(session, name)
    if session.realm is None:
        session.realm = await session.gateway.realm()
    session.protocol = protocol
    return {
        b"server": b"redis",
        b"version": VERSION.encode(),
        b"proto": protocol,
        b"id": session.id,
        b"mode": b"standalone",
        b"role": b"master",
        b"modules": [],
    }


@session_command("select", 2)
async def select(session: Session, number: bytes) -> Any:
    """SELECT index."""
    assert session.realm is not None
    session.number = session.realm.database(integer(number)).number
    return OK


@session_command("reset", 1, in_multi="now", is_open=True)
async def reset(session: Session) -> Any:
    """RESET."""
    session.unsubscribe_all()
    session.queued = None
    session.has_queue_error = False
    session.number = 0
    session.protocol = 2
    session.watched.clear()
    session.name = b""
    session.realm = None
    return Status("RESET")


@session_command("client", -2)
async def client(session: Session, what: bytes, *rest: bytes) -> Any:
    """CLIENT ID | GETNAME | SETNAME | SETINFO | LIST | INFO | KILL | UNBLOCK.

    NO-EVICT and NO-TOUCH change nothing.
    """
    match what.upper():
        case b"ID":
            return session.id
        case b"GETNAME":
            return session.name or None
        case b"SETNAME" if len(rest) == 1:
            _set_name(session, rest[0])
            return OK
        case b"SETINFO" | b"NO-EVICT" | b"NO-TOUCH":
            return OK
        case b"INFO":
            return _line_of(session)
        case b"LIST":
            ids = {integer(one) for one in rest[1:]} if rest and rest[0].upper() == b"ID" else None
            shown = [one for one in _visible_sessions(session) if ids is None or one.id in ids]
            return b"".join(_line_of(one) + b"\n" for one in shown)
        case b"KILL":
            return _kill(session, rest)
        case b"UNBLOCK" if 1 <= len(rest) <= 2:
            return await _unblock(session, integer(rest[0]), *rest[1:])
        case _:
            raise unknown("CLIENT", what)


def _set_name(session: Session, name: bytes) -> None:
    if any(byte < 33 or byte > 126 for byte in name):
        raise RedisError("ERR Client names cannot contain spaces, newlines or special characters.")
    session.name = name


def _visible_sessions(session: Session) -> list[Session]:
    """Return the sessions with the same access token, the only ones a client may list or kill."""
    return [one for one in session.gateway.sessions.values() if one.realm is session.realm]


_NOT_COUNTED: Final = (
    *("age", "idle", "qbuf", "qbuf-free", "argv-mem"),
    *("obl", "oll", "omem", "tot-mem"),
)
"""Fields of CLIENT LIST that are always 0. redis-py 5 cannot parse the reply without them."""


def _line_of(session: Session) -> bytes:
    fields = {
        "id": session.id,
        "addr": session.address("peername"),
        "laddr": session.address("sockname"),
        "name": session.name.decode(),
        "db": session.number,
        "sub": len(session.channels),
        "psub": len(session.patterns),
        "multi": -1 if session.queued is None else len(session.queued),
        "cmd": session.last,
        "user": "default",
        "resp": session.protocol,
        **dict.fromkeys(_NOT_COUNTED, 0),
    }
    return " ".join(f"{name}={value}" for name, value in fields.items()).encode()


def _kill(session: Session, rest: Sequence[bytes]) -> Any:
    """CLIENT KILL address, or [ID id] [ADDR address] [LADDR address] [SKIPME yes | no]."""
    options = Options(rest if len(rest) > 1 else (b"ADDR", *rest))
    address = options.value("ADDR")
    local = options.value("LADDR")
    number = options.value("ID")
    skips_self = options.value_or("SKIPME", b"yes").lower() == b"yes" and len(rest) > 1
    options.end()
    found = [
        one
        for one in _visible_sessions(session)
        if address in (None, one.address("peername").encode())
        and local in (None, one.address("sockname").encode())
        and (number is None or one.id == integer(number))
        and not (skips_self and one is session)
    ]
    for one in found:
        one.close()
    if len(rest) > 1:
        return len(found)
    if not found:
        raise RedisError("ERR No such client")
    return OK


async def _unblock(session: Session, number: int, reason: bytes = b"TIMEOUT") -> bool:
    """CLIENT UNBLOCK id [TIMEOUT | ERROR]; returns whether a command was unblocked."""
    if reason.upper() not in (b"TIMEOUT", b"ERROR"):
        raise RedisError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    blocked = next((one.blocked for one in _visible_sessions(session) if one.id == number), None)
    if blocked is None:
        return False
    is_error = reason.upper() == b"ERROR"
    end = RedisError("UNBLOCKED client unblocked via CLIENT UNBLOCK") if is_error else TIMED_OUT
    blocked.end_wait(end)
    await asyncio.wait([blocked.answer])  # a group in progress may still find an item for it
    return not blocked.answer.cancelled() and blocked.answer.result() is end
