"""`dump` and `load` carry large values: whole, piece by piece, through files and pipes."""

import io
import json
import os
from base64 import b64decode
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Client
from kvstore.cli.files.dump import _dump
from kvstore.cli.files.load import Job
from kvstore.cli.files.reading import Options, read_rows
from kvstore.cli.files.rows import Shape
from kvstore.cli.files.salvage import StoppedNodes
from kvstore.cli.files.source import open_source
from kvstore.cli.output import ExitStatus, stderr_console
from kvstore.client.outcomes import LargeValue
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import BadRequest, ValueReplaced

pytestmark = pytest.mark.long

DATA = os.urandom(9 * PART_BYTES + 77)
LATER = datetime.now(UTC).replace(microsecond=0) + timedelta(days=1)


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Client]:
    with kvstore.open(tmp_path / "store", durability="os", timeout=60) as client:
        yield client


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Client]:
    with kvstore.open(tmp_path / "other", durability="os", timeout=60) as client:
        yield client


def load_file(client: Client, path: Path, **job: Any) -> ExitStatus:
    console = stderr_console()
    with open_source(str(path)) as source:
        rows = read_rows(source, Shape(), Options(), console.print)
        run = Job(client, console, source, rows)
        run.resume(job, restart=False)
        return run.run()


@pytest.mark.parametrize(("form", "sorted_bytes_min"), [("msgpack", 0), ("jsonl", 1 << 40)])
def test_large_values_come_back_as_they_were(
    db: Client,
    other: Client,
    tmp_path: Path,
    form: str,
    sorted_bytes_min: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("kvstore.cli.files.load.SORTED_BYTES_MIN", sorted_bytes_min)
    db.put("model", DATA, content_type="application/x-model", ttl=LATER)
    with db.open("hashed", "wb", sha256=True) as file:
        file.write(DATA[:-1])
    db.put_many({f"small:{n}": n for n in range(100)})
    path = tmp_path / f"all.{form}"
    assert _dump(str(path), db, "", form, {}).left_out == 0
    assert load_file(other, path) == ExitStatus.OK
    assert dict(other.scan("small:")) == {f"small:{n}": n for n in range(100)}
    for key in ("model", "hashed"):
        found, expected = other.get_entry(key), db.get_entry(key)
        assert found is not None
        assert expected is not None
        assert (found.value, found.expires_at, found.content_type) == (
            expected.value,
            expected.expires_at,
            expected.content_type,
        )
        assert other.get(key) == db.get(key)
    assert found.value == LargeValue(len(DATA) - 1, sha256(DATA[:-1]).hexdigest())


def test_other_programs_can_put_the_pieces_together(db: Client, tmp_path: Path) -> None:
    db.put("model", DATA)
    path = tmp_path / "all.jsonl"
    _dump(str(path), db, "", "jsonl", {})
    file = io.BytesIO()
    for row in map(json.loads, path.read_text().splitlines()):
        assert (row["key"], row["size"]) == ("model", len(DATA))
        file.seek(row["offset"])
        file.write(b64decode(row["value"]["$bytes"]))
    assert file.getvalue() == DATA


@pytest.mark.parametrize("change", ["none", "replaced", "small", "deleted"])
def test_a_dump_continues_within_a_value(
    db: Client, other: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, change: str
) -> None:
    for number in range(3):
        db.put(f"model:{number}", DATA[number:])
        db.put(f"small:{number}", number)
    opened: list[Any] = []
    real = db.open

    def interrupted(key: str) -> Any:
        file = real(key)
        opened.append(key)
        read, seek = file.read, file.seek

        def read_some(size: int) -> bytes:
            if len(opened) == 2 and file.tell() == 5 * PART_BYTES:
                raise KeyboardInterrupt
            return read(size)

        def seek_noted(place: int) -> int:
            opened.append(place)
            return seek(place)

        file.read = read_some
        if len(opened) > 2:
            file.seek = seek_noted
        return file

    monkeypatch.setattr(db, "open", interrupted)
    path = tmp_path / "all.msgpack"
    with pytest.raises(KeyboardInterrupt):
        _dump(str(path), db, "", "msgpack", {})
    assert not path.exists()
    _, key = opened
    if change == "deleted":
        db.delete(key)
    elif change != "none":
        db.put(key, DATA[::-1] if change == "replaced" else 7)
    assert _dump(str(path), db, "", "msgpack", {}).left_out == 0
    if change == "none":
        assert opened[2:4] == [key, 5 * PART_BYTES]
    monkeypatch.undo()
    assert load_file(other, path) == ExitStatus.OK
    for found in (f"{kind}:{number}" for number in range(3) for kind in ("model", "small")):
        assert other.get(found) == db.get(found)


def test_a_load_continues_within_a_value(
    db: Client, other: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.put("first", b"1")
    db.put("model", DATA)
    path = tmp_path / "all.msgpack"
    _dump(str(path), db, "", "msgpack", {})
    monkeypatch.setattr("kvstore.cli.files.load.STRETCH_BYTES", 4 * PART_BYTES)
    real = other.open

    def failing(*arguments: Any, **options: Any) -> Any:
        file = real(*arguments, **options)
        write = file.write

        def write_some(piece: bytes) -> int:
            if file.token:
                raise KeyboardInterrupt
            return write(piece)

        file.write = write_some
        return file

    monkeypatch.setattr(other, "open", failing)
    with pytest.raises(KeyboardInterrupt):
        load_file(other, path)
    assert other.get("model") is None
    begun: list[int] = []

    def noted(*arguments: Any, **options: Any) -> Any:
        file = real(*arguments, **options)
        begun.append(file.tell())
        return file

    monkeypatch.setattr(other, "open", noted)
    assert load_file(other, path) == ExitStatus.OK
    assert begun == [8 * PART_BYTES]
    assert other.get("model") == DATA
    assert other.get("first") == b"1"


def rows_of(db: Client, path: Path) -> list[str]:
    _dump(str(path), db, "", "jsonl", {})
    return path.read_text().splitlines(keepends=True)


def test_a_value_without_all_its_pieces_is_left_out(
    db: Client, other: Client, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    db.put("model", DATA)
    rows = rows_of(db, tmp_path / "all.jsonl")
    small = json.dumps({"key": "small", "value": 1}) + "\n"
    for broken in (rows[:-1], rows[:3] + rows[4:], rows[1:], [*rows[:3], "{\n", *rows[4:]]):
        path = tmp_path / "broken.jsonl"
        path.write_text("".join([small, *broken, small]))
        assert load_file(other, path) == ExitStatus.USAGE
        assert other.get("model") is None
        assert other.get("small") == 1
        assert "key 'model': a part of this large value is missing" in capsys.readouterr().err


def test_damaged_content_is_not_stored(db: Client, other: Client, tmp_path: Path) -> None:
    with db.open("model", "wb", sha256=True) as file:
        file.write(DATA)
    path = tmp_path / "all.jsonl"
    rows = rows_of(db, path)
    path.write_text("".join([rows[0].replace("A", "B"), *rows[1:]]))
    assert load_file(other, path) == ExitStatus.USAGE
    assert other.get("model") is None


@pytest.mark.parametrize(
    "after", [None, "text", b"small", DATA[5:]], ids=["nothing", "text", "small", "large"]
)
def test_a_dump_has_the_new_value_if_one_is_replaced_meanwhile(
    db: Client, other: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, after: Any
) -> None:
    db.put("model", DATA)
    real = db.open

    def replaced(key: str) -> Any:
        monkeypatch.undo()
        file = real(key)
        file.read(2 * PART_BYTES)
        if after is None:
            db.delete(key)
        else:
            db.put(key, after)
        raise ValueReplaced("it was replaced")

    monkeypatch.setattr(db, "open", replaced)
    path = tmp_path / "all.msgpack"
    assert _dump(str(path), db, "", "msgpack", {}).left_out == 0
    assert load_file(other, path) == ExitStatus.OK
    assert other.get("model") == after


def test_a_value_that_was_replaced_in_a_pipe_is_not_missing(
    db: Client, other: Client, tmp_path: Path
) -> None:
    """Data that was written to a pipe cannot be taken back."""
    db.put("model", DATA)
    rows = rows_of(db, tmp_path / "all.jsonl")
    path = tmp_path / "twice.jsonl"
    path.write_text("".join(rows[:7] + rows))
    assert load_file(other, path) == ExitStatus.OK
    assert other.get("model") == DATA


def test_columns_named_offset_and_size_are_not_lost(other: Client, tmp_path: Path) -> None:
    path = tmp_path / "boxes.jsonl"
    path.write_text('{"key": "box", "value": "red", "offset": 1, "size": 9}\n')
    with pytest.raises(BadRequest, match="'offset', 'size' would be lost"):
        load_file(other, path)


def test_large_values_are_saved_from_the_disks_of_stopped_nodes(
    tmp_path: Path, other: Client
) -> None:
    with kvstore.open(tmp_path / "lost", durability="os", timeout=60) as client:
        client.put("model", DATA, content_type="application/x-model")
    path = tmp_path / "saved.msgpack"
    with StoppedNodes([str(tmp_path / "lost")], even_lost=False) as nodes:
        assert _dump(str(path), nodes, "", "msgpack", {}).left_out == 0
    assert load_file(other, path) == ExitStatus.OK
    assert other.get("model") == DATA
