"""Backups of earlier releases can be read. Each archive has one that its release has written."""

import json
import tarfile
from pathlib import Path

import pytest

import kvstore
from kvstore.backup.continuous.verifying import verify
from kvstore.backup.folders.local import LocalFolder
from kvstore.backup.folders.names import is_generated
from kvstore.backup.folders.protocol import data_files
from kvstore.backup.formats.metadata import decode_backup
from kvstore.backup.formats.pieces import read_index
from kvstore.backup.history import History
from kvstore.backup.overlay import merge
from kvstore.backup.reader import Reader
from kvstore.errors import CorruptValue

BACKUPS = sorted((Path(__file__).parent / "backups").glob("format-[12]*.tar.xz"))


@pytest.mark.parametrize("archive", BACKUPS, ids=lambda path: path.name.partition(".")[0])
def test_a_backup_of_each_format_can_be_read(archive, tmp_path):
    with tarfile.open(archive) as packed:
        packed.extractall(tmp_path)
    (folder,) = tmp_path.iterdir()
    assert all(map(is_generated, data_files(LocalFolder(folder))))
    with kvstore.open(folder, read_only=True) as db:
        assert dict(db.scan("user:")) == {
            "user:1": {"name": "Ada", "age": 36},
            "user:2": [1, 2.5, None, b"\xff"],
        }
        assert db.get_entry("page").content_type == "text/html"
        assert db.get(b"\xff\xfe") == "bytes"
        assert db.get("large") == bytes(range(256)) * 5_000
        if folder.name != "format-1":  # one slot with several pieces
            assert dict(db.scan("{one}")) == {f"{{one}}{n}": bytes([n]) * 900_000 for n in range(6)}
    (file,) = (folder / "values").iterdir()
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    with kvstore.open(folder, read_only=True) as db, pytest.raises(CorruptValue, match="damaged"):
        db.get("large")


@pytest.mark.parametrize(("name", "has_sizes"), [("format-2", False), ("format-2-sizes", True)])
def test_the_recorded_sizes_are_those_of_the_files(name, has_sizes, tmp_path):
    with tarfile.open(BACKUPS[0].with_name(f"{name}.tar.xz")) as packed:
        packed.extractall(tmp_path)
    folder = tmp_path / name
    (file,) = folder.glob("*.backup")
    backup = decode_backup(file.read_bytes())
    indexes = [read_index(LocalFolder(folder), slot.name) for slot in backup.slots if slot]
    recorded = {piece.name: piece.stored_bytes for index in indexes for piece in index}
    recorded |= {value: backup.sizes.get(value) for value in backup.checksums}
    assert recorded == {
        f"{path.parent.name}/{path.name}": path.stat().st_size if has_sizes else None
        for path in [*folder.glob("pieces/*"), *folder.glob("values/*")]
    }


def test_a_restore_with_deltas_needs_the_list_of_slots_but_not_their_count(tmp_path):
    with tarfile.open(BACKUPS[0].with_name("format-3.tar.xz")) as packed:
        packed.extractall(tmp_path)
    folder = tmp_path / "format-3"
    file = min(folder.glob("*.backup"))
    metadata = json.loads(file.read_text())

    def rows_with(**damage):
        file.write_text(json.dumps(metadata | damage))
        history = History(LocalFolder(folder))
        merged = merge(history, *history.chain_to(history.choose(4, print)))
        return list(Reader(history.folder, merged).all_rows())

    for slots in (metadata["slots"][:1], metadata["slots"][::-1]):
        with pytest.raises(CorruptValue, match="it lists"):
            rows_with(slots=slots)
    with pytest.raises(CorruptValue, match="which a delta changes"):
        rows_with(slots=[], keys=0)
    assert rows_with() == rows_with(slot_count=8) == rows_with(slot_count=32)
    assert verify(History(LocalFolder(folder)), lambda _: None)
    with pytest.raises(CorruptValue, match="slot_count"):
        kvstore.open(folder, read_only=True, at=4)
    with pytest.raises(CorruptValue, match="slot_count"):
        list(kvstore.history(folder, key="user:1"))


def test_each_point_of_format_3_can_be_read(tmp_path):
    with tarfile.open(BACKUPS[0].with_name("format-3.tar.xz")) as packed:
        packed.extractall(tmp_path)
    folder = tmp_path / "format-3"
    log = bytes(range(256)) * 5_000
    states = {
        2: {"user:1": "Ada", "user:2": "Bob"},  # a base; point 1 has expired
        3: {"user:1": "Ada", "log": log},  # a deletion and a value file
        4: {"user:1": "Ada", "log": log + b"tail"},
        5: {"user:3": "Cy", "log": log + b"tail"},  # a whole slot, after a gap
    }
    for number, state in states.items():
        with kvstore.open(folder, read_only=True, at=number) as db:
            assert {key: db.get(key) for key, _ in db.scan()} == state
    history = History(LocalFolder(folder))
    assert [[point.number for point in points] for points in history.ranges()] == [[2, 3, 4], [5]]
    assert verify(history, lambda _: None) == []
