"""Compressed input of `kvstore load`."""

import gzip
import io
import tarfile
from itertools import chain

import msgpack
import pytest

from kvstore.cli.files.reading import Options, read_rows
from kvstore.cli.files.rows import BadRow, Shape
from kvstore.cli.files.source import open_source
from kvstore.errors import BadRequest

FILES = {
    "a.jsonl": b'{"key": "a", "value": 1}\n{"key": "b", "value": 2}\n',
    "a.json": b'{"a": 1, "b": 2}',
    "a.csv": "key,value\na,Zoë\nb,2\n".encode("utf-16"),
    "a.msgpack": msgpack.packb({"key": "a", "value": 1}) * 2,
}
PACKED = gzip.compress(b"key,value\na,1\n", mtime=0)
DAMAGED = {
    "truncated": PACKED[:-9],
    "checksum": PACKED[:-8] + bytes(8),
    "content": PACKED[:10] + b"\xff" * 20,
    "trailing text": PACKED + b"b,2\n",
}


@pytest.fixture
def rows_of(tmp_path, monkeypatch):
    def rows_of(name, content, **options):
        if name == "-":
            monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(content)))
        else:
            name = tmp_path / name
            name.write_bytes(content)
        with open_source(str(name)) as source:
            return [*chain.from_iterable(read_rows(source, Shape(), Options(**options), print))]

    return rows_of


@pytest.mark.parametrize("name", FILES)
def test_a_compressed_file_has_the_rows_of_the_plain_one(rows_of, name):
    content = FILES[name]
    expected = rows_of(name, content)
    assert len(expected) == 2
    assert rows_of(f"{name}.GZ", gzip.compress(content)) == expected
    concatenated = gzip.compress(content[:9]) + gzip.compress(content[9:]) + bytes(4)
    assert rows_of(name, concatenated) == expected
    assert rows_of("-", concatenated, form=name[2:]) == expected


def test_the_name_before_gz_chooses_the_delimiter(rows_of):
    (row,) = rows_of("a.tsv.gz", gzip.compress(b"Lovelace, Ada\t36\n"), columns="key,value")
    assert row.key == b"Lovelace, Ada"


def test_a_plain_file_may_be_named_gz(rows_of):
    assert len(rows_of("a.jsonl.gz", FILES["a.jsonl"])) == 2


@pytest.mark.parametrize("damage", DAMAGED)
def test_damage_is_reported(rows_of, damage):
    with pytest.raises(BadRequest, match=r"a\.csv\.gz is damaged.*nothing was stored"):
        rows_of("a.csv.gz", DAMAGED[damage])
    with pytest.raises(BadRequest, match="stdin is damaged"):
        rows_of("-", DAMAGED[damage])


def test_the_limit_of_a_row_applies_to_the_decompressed_text(rows_of, monkeypatch):
    monkeypatch.setattr("kvstore.cli.files.source.ROW_BYTES_MAX", 1_000)
    long, short = rows_of("a.csv.gz", gzip.compress(b"key,value\na,%b\nb,2\n" % (b"x" * 9_000)))
    assert (long, short.key) == (BadRow(2, "the line is longer than 1,000 characters"), b"b")


def test_the_encoding_of_the_decompressed_text_is_checked(rows_of):
    with pytest.raises(BadRequest, match="line 2 has the byte 0xEB; nothing was stored"):
        rows_of("a.csv.gz", gzip.compress("key,value\na,Zoë\n".encode("windows-1252")))


def test_an_archive_is_refused(rows_of):
    with pytest.raises(BadRequest, match="tar archive"):
        rows_of("a.tgz", gzip.compress(tarfile.TarInfo("a.csv").tobuf()), columns="key,value")
