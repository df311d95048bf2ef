"""Leases and long files from ``etcdctl get -w json``."""

import base64
import io
import json
from itertools import chain

import pytest

from kvstore.cli.files.reading import Options, read_rows
from kvstore.cli.files.rows import BadRow, Row, Shape
from kvstore.cli.files.source import Source, open_source
from kvstore.errors import BadRequest
from tests.cli.test_load_files import read

VALUES = {f"/{number}": "x" * 5_000 for number in range(200)}


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr("kvstore.cli.files.json_rows.ROW_BYTES_MAX", 10_000)
    monkeypatch.setattr("kvstore.cli.files.json_rows._OBJECT_CHARS_MAX", 80_000)


def entry(key, value, **more):
    key, value = (base64.b64encode(text.encode()).decode() for text in (key, value))
    return {"key": key, "create_revision": 2, "mod_revision": 2, "value": value, **more}


def export(entries, **layout):
    return json.dumps({"header": {"revision": 2}, "kvs": entries, "count": len(entries)}, **layout)


def long_export(**layout):
    return export([entry(*pair) for pair in VALUES.items()], **layout)


@pytest.mark.parametrize("size", [1, 5_000])
@pytest.mark.parametrize("write", [export, json.dumps])
def test_keys_with_a_lease_are_left_out(write, size):
    entries = [entry(f"/{lease}", "x" * size, lease=lease) for lease in (0, 7, 2**62)]
    source = Source(io.BytesIO(write([*entries, entry("/limit", "5")]).encode()), "stdin")
    rows = [*chain.from_iterable(read_rows(source, Shape(), Options(), [].append))]
    assert [row.key for row in rows if isinstance(row, Row)] == [b"/0", b"/limit"]
    assert ["--lease-ttl" in row.reason for row in rows if isinstance(row, BadRow)] == [True] * 2


@pytest.mark.parametrize("layout", [{"separators": ",:"}, {"indent": 2}, {"sort_keys": True}])
def test_an_export_may_be_longer_than_any_other_object(layout):
    notes = []
    assert read(long_export(**layout), notes=notes) == (VALUES, {})
    assert notes == ["the rows are in 'kvs'; the other fields are not stored"]


def test_entries_are_passed_on_in_small_batches():
    source = Source(io.BytesIO(long_export().encode()), "stdin")
    sizes = [len(rows) for rows in read_rows(source, Shape(), Options(), [].append)]
    assert sum(sizes) == len(VALUES)
    assert max(sizes) < len(VALUES) / 3


@pytest.mark.parametrize(
    ("end", "extra"),
    [(-1, b""), (-15, b""), (-3_000, b""), (None, b"{}"), (-3_000, b'\xff"}]}')],
)
def test_a_damaged_export_is_refused_before_its_first_row(end, extra, tmp_path):
    content = long_export().encode()[:end] + extra
    path = tmp_path / "etcd.json"
    path.write_bytes(content)
    for source in (open_source(str(path)), Source(io.BytesIO(content), "stdin")):
        with source, pytest.raises(BadRequest, match="nothing was stored"):
            read_rows(source, Shape(), Options(encoding="utf-8"), [].append)


def test_other_members_may_follow_the_entries():
    assert read(long_export()[:-1] + ', "saved": {"on": "2026-01-01"}}') == (VALUES, {})


def test_only_a_very_long_pipe_needs_a_temporary_file(monkeypatch, tmp_path):
    directory = tmp_path / "missing"
    monkeypatch.setattr("tempfile.tempdir", str(directory))
    assert read(long_export()) == (VALUES, {})
    monkeypatch.setattr("kvstore.cli.files.source._SPOOL_MEMORY_BYTES", 100_000)
    with pytest.raises(BadRequest, match=r"nothing was stored.*TMPDIR"):
        read(long_export())
    directory.mkdir()
    assert read(long_export()) == (VALUES, {})
    assert list(directory.iterdir()) == []


def test_another_long_object_is_refused_with_advice():
    with pytest.raises(BadRequest, match="one row per line"):
        read(long_export().replace("kvs", "results"))
