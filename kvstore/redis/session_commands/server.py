"""Commands about the server."""

import os
import time
from typing import Any, Final

from kvstore.common.redis_keys import tag_of
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.errors import RedisError
from kvstore.redis.protocol.patterns import matcher
from kvstore.redis.protocol.replies import OK, VERSION, Status
from kvstore.redis.session import Session
from kvstore.redis.session_table import SESSION_COMMANDS, session_command, unknown

STARTED_AT: Final = time.time()


@session_command("info", -1)
async def info(session: Session, *names: bytes) -> Any:
    """INFO [section ...].

    Unknown sections are ignored, because some clients ask for them: Ray asks for "sentinel".
    """
    sections: dict[str, dict[str, object]] = {
        "Server": {
            "redis_version": VERSION,
            "redis_mode": "standalone",
            "os": "Linux",
            "arch_bits": 64,
            "process_id": os.getpid(),
            "run_id": session.gateway.id.hex().ljust(40, "0"),
            "uptime_in_seconds": int(time.time() - STARTED_AT),
            "uptime_in_days": int((time.time() - STARTED_AT) // 86_400),
        },
        "Clients": {
            "connected_clients": len(session.gateway.sessions),
            "blocked_clients": session.database.waiting,
        },
        "Memory": {"used_memory": 0, "maxmemory": 0, "maxmemory_policy": "noeviction"},
        "Persistence": {"loading": 0, "aof_enabled": 1, "rdb_bgsave_in_progress": 0},
        "Stats": {
            "total_connections_received": session.gateway.connections,
            "total_commands_processed": session.gateway.commands,
            "kvstore_reads": sum(one.reads for one in session.gateway.stores),
            "kvstore_batches": sum(one.batches for one in session.gateway.stores),
        },
        "Replication": {"role": "master", "connected_slaves": 0},
        "Cluster": {"cluster_enabled": 0},
        "Keyspace": {},
    }
    wanted = {name.decode("latin-1").lower() for name in names}
    shows_all = not wanted or not wanted.isdisjoint(("default", "all", "everything"))
    if shows_all or "keyspace" in wanted:
        assert session.realm is not None
        for number, keys in (await session.realm.key_counts.estimate()).items():
            sections["Keyspace"][f"db{number}"] = f"keys={keys},expires=0,avg_ttl=0"
    lines = []
    for section, fields in sections.items():
        if not shows_all and section.lower() not in wanted:
            continue
        lines += [f"# {section}", *[f"{name}:{value}" for name, value in fields.items()], ""]
    return "\r\n".join(lines).encode()


@session_command("time", 1)
async def time_(session: Session) -> Any:
    """TIME."""
    assert session.realm is not None
    clock = session.realm.store.clock
    await clock.refresh(tag_of(session.number))
    if clock.ttl_refusal:  # the caller may compute a deadline from it
        raise RedisError(f"ERR {clock.ttl_refusal}")
    now_us = clock.now_us()
    return [b"%d" % (now_us // 1_000_000), b"%d" % (now_us % 1_000_000)]


_SETTINGS: Final = {
    b"appendonly": b"yes",
    b"appendfsync": b"always",
    b"databases": b"16",
    b"maxmemory": b"0",
    b"maxmemory-policy": b"noeviction",
    b"notify-keyspace-events": b"",
    b"save": b"",
    b"timeout": b"0",
}


@session_command("config", -2)
async def config(_: Session, what: bytes, *rest: bytes) -> Any:
    """CONFIG GET pattern [pattern ...]. The settings are constant."""
    if what.upper() == b"GET" and rest:
        matches = [matcher(pattern.lower()) for pattern in rest]
        return {n: v for n, v in _SETTINGS.items() if any(match(n) for match in matches)}
    if what.upper() == b"RESETSTAT":
        return OK
    if what.upper() == b"SET":
        raise RedisError("ERR CONFIG SET: this server has no settings that clients can change")
    raise unknown("CONFIG", what)


@session_command("command", -1)
async def command(_: Session, *words: bytes) -> Any:
    """COMMAND [COUNT | INFO name ... | GETKEYS command ... | DOCS]."""
    what = words[0].upper() if words else b"INFO"
    if what == b"COUNT":
        return len(COMMANDS | SESSION_COMMANDS)
    if what == b"DOCS":
        return {}
    if what == b"LIST":
        return [name.encode() for name in COMMANDS | SESSION_COMMANDS]
    if what == b"GETKEYS" and len(words) > 1:
        known = COMMANDS.get(words[1].decode("latin-1").lower())
        if known is None or not known.accepts(len(words) - 2):
            raise RedisError("ERR Invalid command specified")
        keys = known.keys_of(words[2:])
        if not keys:
            raise RedisError("ERR The command has no key arguments")
        return keys
    if what == b"INFO":
        names = [one.decode("latin-1").lower() for one in words[1:]] or [*COMMANDS]
        return [_about(name) for name in names]
    raise unknown("COMMAND", words[0])


def _about(name: str) -> Any:
    known = COMMANDS.get(name)
    if known is None:
        own = SESSION_COMMANDS.get(name)
        return None if own is None else [name.encode(), own.arity, [], 0, 0, 0, [], [], [], []]
    flags = [Status("readonly" if known.reads else "write")]
    if known.finds is not None:
        flags.append(Status("movablekeys"))
    return [name.encode(), known.arity, flags, *known.keys, [], [], [], []]


@session_command("wait", 3)
async def wait(_: Session, *__: bytes) -> Any:
    """WAIT numreplicas timeout. Returns at once: every write has already reached a quorum."""
    return 1


@session_command("role", 1)
async def role(_: Session) -> Any:
    """ROLE."""
    return [b"master", 0, []]
