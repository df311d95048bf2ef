"""Single keys, many keys, and transactions."""

from typing import Any, Final

from kvstore import Client
from tests.bench.features.clients import Command, Http, RedisCli, Resp
from tests.bench.features.peers import Diskcache, Sqlite
from tests.bench.features.stores import COMMAND, DISKCACHE, HTTP, OURS, REDIS_CLI, RESP, SQLITE
from tests.bench.features.subject import Subject
from tests.bench.features.trial import VALUE, Trial

KEYS: Final = Subject("keys")

Remote = Http | Command | Resp | RedisCli
REMOTE: Final = (HTTP, COMMAND, *RESP, REDIS_CLI)


@KEYS.row("get {} bytes", 100, *OURS, *REMOTE, SQLITE)
def get(db: Client | Remote | Sqlite, t: Trial) -> None:
    t.direct.put(t.name, value := t.text())
    t.expect(t.time(lambda: db.get(t.name)), value)


@KEYS.row("put {} bytes", 100, *OURS, *REMOTE, SQLITE)
def put(db: Client | Remote | Sqlite, t: Trial) -> None:
    values = [t.text(), t.text()]  # sqlite3 does not write a page that is unchanged
    t.time(lambda: db.put(t.name, values[t.calls % 2]))
    t.expect(t.direct.get(t.name), values[(t.calls - 1) % 2])


@KEYS.row("put with a time to live", 0, *OURS, *REMOTE, DISKCACHE)
def put_with_ttl(db: Client | Remote | Diskcache, t: Trial) -> None:
    t.time(lambda: db.put(t.name, f"call {t.calls + 1}", ttl=3_600))
    t.expect(t.direct.get(t.name), f"call {t.calls}")


@KEYS.row("delete", 0, *OURS, *REMOTE, SQLITE)
def delete(db: Client | Remote | Sqlite, t: Trial) -> None:
    t.time(lambda: db.delete(t.name), before=lambda: t.direct.put(t.name, VALUE))
    t.expect(t.direct.get(t.name), None)


@KEYS.row("increment", 0, *OURS, *REMOTE, DISKCACHE)
def increment(db: Client | Remote | Diskcache, t: Trial) -> None:
    t.expect(t.time(lambda: db.incr(t.name)), t.calls)


@KEYS.row("update a dict of {} fields", 10, *OURS, SQLITE)
def update(db: Client | Sqlite, t: Trial) -> None:
    db.put(t.name, {f"field{n}": n for n in range(t.size)})
    t.time(lambda: db.update(t.name, lambda old: old | {"field0": old["field0"] + 1}))
    t.expect(db.get(t.name)["field0"], t.calls)


@KEYS.row("get {} keys in a call", 100, *OURS, HTTP, *RESP, SQLITE)
def get_many(db: Client | Http | Resp | Sqlite, t: Trial) -> None:
    pairs = t.pairs(t.filled())
    t.expect(t.time(lambda: db.get_many([*pairs])), pairs)


@KEYS.row("put {} keys in a call", 100, *OURS, HTTP, *RESP, SQLITE)
def put_many(db: Client | Http | Resp | Sqlite, t: Trial) -> None:
    keys = [*t.pairs()]
    t.time(lambda: db.put_many(dict.fromkeys(keys, f"{VALUE}{t.calls + 1}")))
    t.expect(t.direct.get_many(keys), dict.fromkeys(keys, f"{VALUE}{t.calls}"))


@KEYS.row("put {} keys atomically", 10, *OURS, HTTP, *RESP, SQLITE)
def batch(db: Client | Http | Resp | Sqlite, t: Trial) -> None:
    keys = [*t.pairs()]
    t.time(lambda: db.batch(dict.fromkeys(keys, f"{VALUE}{t.calls + 1}")))
    t.expect(t.direct.get_many(keys), dict.fromkeys(keys, f"{VALUE}{t.calls}"))


def _added_up(t: Trial, transaction: Any) -> None:
    """Time a transaction that reads counters, and writes each of them plus one."""
    keys = [*t.pairs()]
    t.fill(dict.fromkeys(keys, 0))
    t.time(lambda: transaction(keys))
    t.expect([int(value) for value in t.direct.get_many(keys).values()], [t.calls] * t.size)


@KEYS.row("transaction on {} keys", 2, *OURS, SQLITE)
def transaction(db: Client | Sqlite, t: Trial) -> None:
    def add(tx: Any, keys: list[str]) -> None:
        for key, value in tx.get_many(keys).items():
            tx.put(key, value + 1)

    _added_up(t, lambda keys: db.transact(lambda tx: add(tx, keys)))


@KEYS.also(HTTP)
def transaction_over_http(db: Http, t: Trial) -> None:
    def add(keys: list[str]) -> None:
        found = db.operations([{"op": "get", "key": key} for key in keys], atomic=True)
        puts = [
            {"op": "put", "key": key, "value": old["value"] + 1, "if_version": old["version"]}
            for key, old in zip(keys, found, strict=True)
        ]
        db.operations(puts, atomic=True)

    _added_up(t, add)


@KEYS.also(*RESP)
def transaction_with_watch(db: Resp, t: Trial) -> None:
    def add(pipeline: Any, keys: list[str]) -> None:
        values = pipeline.mget(keys)
        pipeline.multi()
        pipeline.mset({key: int(value) + 1 for key, value in zip(keys, values, strict=True)})

    _added_up(t, lambda keys: db.redis.transaction(lambda pipeline: add(pipeline, keys), *keys))
