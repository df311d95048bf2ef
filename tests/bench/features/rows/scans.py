"""Keys by their prefix. Redis has no sorted keys, and searches all of them for a prefix."""

import json
from typing import Final

from kvstore import Client
from tests.bench.features.clients import Command, Http, Resp
from tests.bench.features.peers import Sqlite
from tests.bench.features.stores import COMMAND, HTTP, OURS, RESP, SQLITE
from tests.bench.features.subject import Subject
from tests.bench.features.trial import VALUE, Trial
from tests.bench.speed.indexing import make_embedded_index_ready, make_index_ready

SCANS: Final = Subject("scans")
INDEXED: Final = Subject("scans with the ordered index")
"""The nodes start their index once they have served many such calls, and then keep it."""


@SCANS.row("scan {} keys", 1_000, *OURS, HTTP, COMMAND, *RESP, SQLITE)
def scan(db: Client | Http | Command | Resp | Sqlite, t: Trial) -> None:
    prefix = t.filled()
    t.expect(t.time(lambda: dict(db.scan(prefix))), t.pairs(prefix))


@SCANS.row("scan {} sorted keys", 1_000, *OURS, HTTP, COMMAND, SQLITE)
def sorted_scan(db: Client | Http | Command | Sqlite, t: Trial) -> None:
    prefix = t.filled()
    t.expect(t.time(lambda: [*db.scan(prefix, ordered=True)]), [*t.pairs(prefix).items()])


@SCANS.row("first 20 of {} sorted keys", 1_000, *OURS, HTTP, COMMAND, SQLITE)
def page(db: Client | Http | Command | Sqlite, t: Trial) -> None:
    prefix = t.filled()
    found = t.time(lambda: [*db.scan(prefix, ordered=True, limit=20)])
    t.expect(found, [*t.pairs(prefix).items()][:20])


@SCANS.row("scan one key beside {}", 1_000, *OURS, HTTP, *RESP, SQLITE)
def short_scan(db: Client | Http | Resp | Sqlite, t: Trial) -> None:
    t.filled()
    db.put(t.name, VALUE)
    t.expect(t.time(lambda: [*db.scan(t.name)]), [(t.name, VALUE)])


@SCANS.row("count {} keys", 1_000, *OURS, *RESP, SQLITE)
def count(db: Client | Resp | Sqlite, t: Trial) -> None:
    prefix = t.filled()
    t.expect(t.time(lambda: db.count(prefix)), t.size)


@SCANS.also(COMMAND)
def du(db: Command, t: Trial) -> None:
    prefix = t.filled()
    report = json.loads(t.time(lambda: db.run("du", prefix, "-o", "json")))
    t.expect(report["total"]["keys"], t.size)


@SCANS.row("list ten groups of {} keys", 1_000, *OURS)
def level(db: Client, t: Trial) -> None:
    prefix = t.filled()
    t.expect(len(t.time(lambda: db.scan_level(prefix, separator="/")).groups), 10)


@SCANS.also(HTTP)
def level_over_http(db: Http, t: Trial) -> None:
    prefix = t.filled()
    t.expect(len(t.time(lambda: db.listing(prefix=prefix, separator="/"))["groups"]), 10)


@SCANS.also(COMMAND)
def level_by_command(db: Command, t: Trial) -> None:
    prefix = t.filled()
    listed = t.time(lambda: db.run("scan", prefix, "--separator", "/", "-o", "name"))
    t.expect(len(listed.splitlines()), 10)


@SCANS.also(SQLITE)
def level_by_skipping(db: Sqlite, t: Trial) -> None:
    def groups() -> list[str]:
        found = [prefix]
        query = "select min(k) from kv where k > ? and k < ?"
        after = prefix
        while key := db.sql.execute(query, (after, f"{prefix}~")).fetchone()[0]:
            found.append(key[: key.index("/", len(prefix)) + 1])
            after = f"{found[-1]}~"
        return found[1:]

    prefix = t.filled()
    t.expect(len(t.time(groups)), 10)


@SCANS.row("iterate over a mapping of {} keys", 1_000, *OURS)
def mapping(db: Client, t: Trial) -> None:
    view = db.mapping(t.filled())
    t.expect(t.time(lambda: sum(1 for _ in view)), t.size)


@SCANS.row("delete a prefix of {} keys", 100, *OURS, COMMAND, *RESP, SQLITE)
def delete_prefix(db: Client | Command | Resp | Sqlite, t: Trial) -> None:
    t.time(lambda: db.delete_prefix(t.name), before=lambda: t.fill(t.pairs()))
    t.expect(t.direct.count(t.name), 0)


@SCANS.row("first key of a tag after {} deletes", 100, *OURS, SQLITE)
def first_after_deletes(db: Client | Sqlite, t: Trial) -> None:
    tag = f"{{{t.name}}}"
    t.fill(t.pairs(f"{tag}deleted/") | {f"{tag}kept": VALUE})
    db.delete_prefix(f"{tag}deleted/")
    t.expect(t.time(lambda: [*db.scan(tag, ordered=True, limit=1)]), [(f"{tag}kept", VALUE)])


@INDEXED.row("first 20 of {} sorted keys, with the index", 1_000, *OURS)
def indexed_page(db: Client, t: Trial) -> None:
    _make_index_ready(db, t)
    page(db, t)


INDEXED.also(SQLITE)(page)


@INDEXED.row("list ten groups of {} keys, with the index", 1_000, *OURS)
def indexed_level(db: Client, t: Trial) -> None:
    _make_index_ready(db, t)
    level(db, t)


INDEXED.also(SQLITE)(level_by_skipping)


def _make_index_ready(db: Client, t: Trial) -> None:
    t.filled()
    if t.cluster:
        make_index_ready(t.cluster)
    else:
        make_embedded_index_ready(db)
