"""`kvstore dump` to a name that ends with .gz."""

import os
import zlib
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.cli.files import dump
from kvstore.cli.files.bulk import SavedPosition
from kvstore.cli.formats import FORMATS, format_of
from kvstore.errors import BadRequest
from tests.cli.test_dump_large_values import load_file

STORED = {f"{{t}}{number}": "text" * number for number in range(9)}


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(dump, "PAGE_KEYS", 4)
    with kvstore.open(tmp_path / "store", durability="os", timeout=60) as client:
        client.put_many(STORED)
        yield client


def run(db, path, prefix="{t}"):
    dump._dump(str(path), db, prefix, format_of(str(path), None), {})
    return path


def run_until(checkpoint, db, path):
    remember = SavedPosition.remember
    places = []

    def interrupting(self, place, *, now=False):
        places.append(place)
        if len(places) == checkpoint:
            raise KeyboardInterrupt
        remember(self, place, now=now)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(SavedPosition, "remember", interrupting)
        with pytest.raises(KeyboardInterrupt):
            run(db, path)


def first_member(path):
    return zlib.decompress(path.read_bytes(), wbits=16 + zlib.MAX_WBITS)


@pytest.mark.parametrize("form", FORMATS)
def test_load_reads_compressed_dumps_and_plain_ones_with_such_a_name(db, tmp_path, form):
    plain = run(db, tmp_path / f"a.{form}").rename(tmp_path / f"old.{form}.gz")
    packed = run(db, tmp_path / f"a.{form}.GZ")
    assert first_member(packed) == plain.read_bytes()
    for path in (packed, plain):
        db.delete_many(STORED)
        load_file(db, path)
        assert dict(db.scan("{t}")) == STORED


def test_a_dump_without_keys_is_valid_gzip(db, tmp_path):
    assert first_member(run(db, tmp_path / "a.jsonl.gz", prefix="{none}")) == b""


@pytest.mark.parametrize("pages", [1, 2, 3])
def test_a_dump_resumes_after_any_page(db, tmp_path, pages):
    expected = run(db, tmp_path / "a.csv").read_bytes()
    run_until(pages, db, tmp_path / "a.csv.gz")
    with (tmp_path / "a.csv.gz.part").open("ab") as part:
        part.write(b"half a page")
    db.delete("{t}0")  # a dump that started again would lack this key
    assert first_member(run(db, tmp_path / "a.csv.gz")) == expected


@pytest.mark.long
@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_dump_resumes_within_its_first_value(db, tmp_path, is_replaced):
    db.put("{t}0", bytes(3_000_000))
    run_until(1, db, tmp_path / "a.mp.gz")
    if is_replaced:
        db.put("{t}0", 1)
    assert first_member(run(db, tmp_path / "a.mp.gz")) == run(db, tmp_path / "a.mp").read_bytes()


def test_the_plain_part_of_an_earlier_release_is_not_continued(db, tmp_path):
    run_until(1, db, tmp_path / "a.csv")
    for suffix in ("part", "progress"):
        (tmp_path / f"a.csv.{suffix}").rename(tmp_path / f"a.csv.gz.{suffix}")
    assert first_member(run(db, tmp_path / "a.csv.gz")) == run(db, tmp_path / "a.csv").read_bytes()


def test_a_part_that_cannot_be_decompressed_is_written_again(db, tmp_path):
    run_until(1, db, tmp_path / "a.csv.gz")
    (tmp_path / "a.csv.gz.part").write_bytes(bytes(1_000))
    with pytest.raises(BadRequest, match="is damaged"):
        run(db, tmp_path / "a.csv.gz")
    assert first_member(run(db, tmp_path / "a.csv.gz")) == run(db, tmp_path / "a.csv").read_bytes()


def test_a_named_pipe_gets_gzip_too(db, tmp_path):
    os.mkfifo(tmp_path / "a.csv.gz")
    with ThreadPoolExecutor() as pool:
        reading = pool.submit(first_member, tmp_path / "a.csv.gz")
        run(db, tmp_path / "a.csv.gz")
    assert reading.result() == run(db, tmp_path / "a.csv").read_bytes()
