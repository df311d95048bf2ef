"""Backups, imports and exports. A backup covers the whole store, so these rows come first."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Final

import kvstore
from tests.bench.features.clients import Command
from tests.bench.features.peers import Files, Sqlite
from tests.bench.features.stores import COMMAND, PYTHON, SQLITE
from tests.bench.features.subject import Subject
from tests.bench.features.trial import VALUE, Trial

BACKUPS: Final = Subject("backups")


def _count_in_backup(folder: Path, prefix: str) -> int:
    with kvstore.open(folder, read_only=True) as backup:
        return backup.count(prefix)


@BACKUPS.row("back up {} keys", 1_000, COMMAND)
def backup(db: Command, t: Trial) -> None:
    prefix = t.filled()
    t.time(lambda: db.run("backup", t.folder / f"{t.calls}"))
    t.expect(_count_in_backup(t.folder / "0", prefix), t.size)


@BACKUPS.also(SQLITE)
def backup_of_sqlite(db: Sqlite, t: Trial) -> None:
    def copy() -> None:
        with closing(sqlite3.connect(t.folder / f"{t.calls}")) as target:
            db.sql.backup(target)

    t.filled()
    t.time(copy)
    with closing(sqlite3.connect(t.folder / "0")) as target:
        t.expect(target.execute("select count(*) from kv").fetchone(), (db.count(""),))


@BACKUPS.row("back up one change beside {} keys", 1_000, COMMAND)
def incremental(db: Command, t: Trial) -> None:
    t.filled()
    db.run("backup", t.folder)
    t.time(lambda: db.run("backup", t.folder), lambda: t.direct.put(f"{t.name}/{t.calls}", VALUE))
    t.expect(_count_in_backup(t.folder, t.name), t.calls)


BACKUPS.also(SQLITE)(backup_of_sqlite)


@BACKUPS.row("get a key from a backup of {}", 1_000, PYTHON)
def get_from_backup(db: kvstore.Client, t: Trial) -> None:
    def get() -> object:
        with kvstore.open(t.folder, read_only=True) as backup:
            return backup.get(key)

    key = min(t.pairs(t.filled()))
    Command(t.url).run("backup", t.folder)
    t.expect(t.time(get), VALUE)


@BACKUPS.row("export {} keys", 1_000, COMMAND)
def dump(db: Command, t: Trial) -> None:
    prefix = t.filled()
    t.time(lambda: db.run("dump", t.folder / "keys.jsonl", "--prefix", prefix, "--force"))
    t.expect((t.folder / "keys.jsonl").read_text().count(VALUE), t.size)


@BACKUPS.also(SQLITE)
def dump_of_sqlite(db: Sqlite, t: Trial) -> None:
    def export() -> None:
        lines = (json.dumps({"key": key, "value": value}) for key, value in db.scan(prefix))
        Files().write(t.folder, {"keys.jsonl": "\n".join(lines).encode()})

    prefix = t.filled()
    t.time(export)
    t.expect((t.folder / "keys.jsonl").read_text().count(VALUE), t.size)


@BACKUPS.row("restore {} keys", 1_000, COMMAND)
def restore(db: Command, t: Trial) -> None:
    prefix = t.filled()
    db.run("backup", t.folder)
    t.time(lambda: db.run("restore", t.folder, "--prefix", prefix, "--into", f"{t.name}{t.calls}"))
    t.expect(t.direct.count(f"{t.name}0{prefix}"), t.size)
    t.direct.delete_prefix(t.name)


@BACKUPS.row("import {} rows", 500, COMMAND)
def load(db: Command, t: Trial) -> None:
    path = _rows(t)
    t.time(lambda: db.run("load", path, "--key", "id", "--prefix", t.name))
    t.expect(t.direct.count(t.name), t.size)
    t.direct.delete_prefix(t.name)


@BACKUPS.also(SQLITE)
def load_of_sqlite(db: Sqlite, t: Trial) -> None:
    def load() -> None:
        rows = map(json.loads, path.read_text().splitlines())
        db.put_many({f"{t.name}{row['id']}": row for row in rows})

    path = _rows(t)
    t.time(load, before=lambda: db.delete_prefix(t.name))
    t.expect(db.count(t.name), t.size)
    db.delete_prefix(t.name)


def _rows(t: Trial) -> Path:
    path = t.folder / "rows.jsonl"
    path.write_text("".join(f"{json.dumps({'id': n, 'text': VALUE})}\n" for n in range(t.size)))
    return path
