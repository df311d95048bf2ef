"""Targets for backups. They damage the archived ones; format 3 includes a base of format 2."""

import gzip
import json
import tarfile
from contextlib import contextmanager, suppress
from functools import cache

import msgspec

import kvstore
from kvstore.backup.catalog import read_backup
from kvstore.backup.checking import find_damage
from kvstore.backup.continuous.verifying import verify
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.names import CHANGES, ENDING, INDEXES, SLOTS
from kvstore.backup.formats.deltas import point_of, read_delta
from kvstore.backup.formats.slots import pieces_in
from kvstore.backup.formats.whole_slots import WholeFile
from kvstore.backup.history import History, is_continuous
from kvstore.errors import BadRequest, CorruptValue, SetupError
from tests.fuzz.scratch import SCRATCH
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

FORMATS = ("format-1", "format-3")


def backup_folders(mutator):
    """A folder with one damaged file: it gives the right data, or else its check fails."""
    path, names, expected = unpacked(mutator.pick(FORMATS))
    if mutator.rng.random() < 0.5:  # metadata has no checksum
        file = path / mutator.pick([name for name in names if name.endswith(ENDING)])
        damaged = mutator.json(json.loads(file.read_bytes()))
    else:
        file = path / mutator.pick(names)
        damaged = mutator.raw(file.read_bytes())
    found = None
    with replaced(file, damaged):
        with suppress(BadRequest, CorruptValue, SetupError):
            found = content_of(path)
        is_right = found == expected
        assert is_damaged(LocalFolder(path)) or is_right, f"the check passes {damaged!r:.2000}"
    return is_right


def backup_files(mutator):
    """Slots, indexes and deltas with a valid gzip checksum, so that their decoders are reached."""
    path, names, _ = unpacked(mutator.pick(FORMATS))
    name = mutator.pick([name for name in names if name.startswith((SLOTS, INDEXES, CHANGES))])
    tree = msgspec.msgpack.decode(gzip.decompress((path / name).read_bytes()))
    folder = LocalFolder(path)
    with replaced(path / name, gzip.compress(mutator.packed(tree))), suppress(CorruptValue):
        if point := point_of(name):
            read_delta(folder, point)
        else:
            rows = [row for piece in pieces_in(folder, name) for row in piece.read(folder)]
            assert name.startswith(INDEXES) or rows == WholeFile(name).read(folder)
        return True


@cache
def unpacked(name):
    """Return the folder of an archived backup, the names of its files, and its data."""
    with tarfile.open(ROOT / f"tests/backup/backups/{name}.tar.xz") as archive:
        archive.extractall(SCRATCH)
        names = sorted(file.name.partition("/")[2] for file in archive if file.isfile())
    return SCRATCH / name, names, content_of(SCRATCH / name)


@contextmanager
def replaced(file, content):
    original = file.read_bytes()
    file.write_bytes(content)
    try:
        yield
    finally:
        file.write_bytes(original)


def content_of(path):
    with kvstore.open(path, read_only=True, timeout=WAIT_S) as db:
        return {key: db.get(key) for key, _ in db.scan()}


def is_damaged(folder):
    """Check a folder as `kvstore backup --check` does."""
    try:
        if is_continuous(folder):
            return bool(verify(History(folder), lambda _: None))
        return bool(find_damage(folder, read_backup(folder), lambda _: None))
    except SetupError:
        return True
