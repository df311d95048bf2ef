"""Appending to a value costs what is new, and every reader gets all of it."""

import tarfile
from random import Random

import pytest

import kvstore
from kvstore.cli.files.salvage import StoppedNodes
from kvstore.client.large_values import appending
from kvstore.client.large_values.appending import NEW_BYTES_MAX, SHORT_BYTES, Appending
from kvstore.cluster.large_values import PART_BYTES, Appended, Manifest, decode_manifest, encode
from kvstore.cluster.operations import Put
from kvstore.cluster.records import RecordError
from kvstore.errors import BadRequest, Unavailable, VersionConflict, WrongType
from tests.support.appends import append
from tests.support.paths import ROOT

DATA = Random(1).randbytes(3 * PART_BYTES)


@pytest.fixture
def written(db, monkeypatch):
    """The sizes of the parts and pieces that the client writes."""
    sizes, execute = [], db._core.execute

    def noted(ops, *arguments, **options):
        sizes.extend(len(op.value) for op in ops if type(op) is Put)
        return execute(ops, *arguments, **options)

    monkeypatch.setattr(db._core, "execute", noted)
    return sizes


@pytest.mark.parametrize("size", [SHORT_BYTES, 2 * PART_BYTES, 2 * PART_BYTES + 500_000])
def test_an_append_to_a_long_value_writes_what_is_new(db, written, size):
    db.put("log", DATA[:size], content_type="text/plain", ttl=3_600)
    written.clear()
    before = db.get_entry("log")
    append(db, "log", DATA[size : size + 50])
    append(db, "log", DATA[size + 50 : size + 100])
    assert sum(written) < PART_BYTES
    written.clear()
    with db.open("log") as early:
        for at in range(size + 100, size + 600, 100):
            append(db, "log", DATA[at : at + 100])
        assert early.read() == DATA[: size + 100]
    assert written == [102] * 5
    assert db.get("log") == DATA[: size + 600]
    after = db.get_entry("log")
    assert (after.content_type, after.expires_at) == ("text/plain", before.expires_at)


def test_appends_of_any_size_add_up(db, monkeypatch):
    monkeypatch.setattr(appending, "PIECES_MAX", 3)
    monkeypatch.setattr(appending, "BYTES_PER_PIECE", PART_BYTES // 4)
    ends = [0, 5, 5, SHORT_BYTES, *range(SHORT_BYTES + 1, SHORT_BYTES + 7), PART_BYTES - 1]
    ends += [PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES + 7]
    ends += [*range(2 * PART_BYTES + 8, 2 * PART_BYTES + 18), 3 * PART_BYTES]
    for begin, end in zip([0, *ends], ends, strict=False):
        with db.open("grows", "ab") as file:
            assert file.tell() == begin
            file.write(DATA[begin:end])
        assert db.get_entry("grows").version == file.version
        assert db.get("grows") == DATA[:end]
    with db.open("grows", "ab") as file:
        file.write(b"first")
        file.write(bytes(NEW_BYTES_MAX))
        file.write(b"last")
    assert db.get("grows") == DATA + b"first" + bytes(NEW_BYTES_MAX) + b"last"


def test_only_primaries_answer_for_what_was_appended(db, monkeypatch):
    """A replica that was cut off may have the piece of an append that failed under the same key."""

    def noted(ops, *arguments, **options):
        asked.extend(ops)
        return execute(ops, *arguments, **options)

    db.put("asked", DATA)
    append(db, "asked", b"more")
    asked, execute = [], db._core.execute
    with db.open("asked") as file:
        monkeypatch.setattr(db._core, "execute", noted)
        file.seek(len(DATA))
        assert file.read() == b"more"
    assert asked
    assert not any(op.eventual for op in asked)


def test_the_sha256_of_the_old_bytes_goes(db):
    with db.open("hashed", "wb", sha256=True) as file:
        file.write(DATA)
    append(db, "hashed", b"more")
    assert db.get_entry("hashed").value == kvstore.LargeValue(len(DATA) + 4, "")


def test_of_two_appends_at_the_same_time_one_is_refused(db):
    db.put("both", DATA)
    for second in (b"one", b"two"):
        before, slow = db.get("both"), db.open("both", "ab")
        slow.write(second)
        append(db, "both", b"one")
        with pytest.raises(VersionConflict, match="both"):
            slow.close()
        assert db.get("both") == before + b"one"


def test_the_piece_of_a_program_that_died_never_appears(db, monkeypatch):
    def die(*arguments):
        yield from store_once(*arguments)
        raise Unavailable("this program is dead")

    store_once = Appending._store_once
    db.put("left", DATA)
    with monkeypatch.context() as patch:
        patch.setattr(Appending, "_store_once", die)
        with pytest.raises(Unavailable):
            append(db, "left", b"lost")
    assert db.get("left") == DATA
    append(db, "left", b"kept")
    assert db.get("left") == DATA + b"kept"


def test_a_copy_of_the_old_bytes_that_failed_is_never_stored(db, monkeypatch):
    def fail(*_):
        raise Unavailable("no answer")

    db.put("torn", DATA)
    file = db.open("torn", "ab")
    with monkeypatch.context() as patch:
        patch.setattr(Appending, "_read", fail)
        with pytest.raises(Unavailable):
            file.write(bytes(NEW_BYTES_MAX + 1))
    with pytest.raises(Unavailable, match="nothing was written"):
        file.close()
    assert db.get("torn") == DATA


def test_what_cannot_be_appended_is_refused(db):
    db.put_many({"number": 1, "bytes": b"1"})
    with pytest.raises(WrongType):
        db.open("number", "ab")
    with pytest.raises(BadRequest, match="ttl"):
        db.open("bytes", "ab", ttl=5)
    with pytest.raises(BadRequest, match="binary mode"):
        append(db, "bytes", "text")
    with pytest.raises(RecordError, match="pieces 0 to 1000000"):
        decode_manifest(encode(Manifest(b"{1}a", 5, PART_BYTES, b"", Appended(0, 0, 1_000_000))))


def test_what_the_first_release_with_appends_stored_opens(tmp_path):
    """The value has a part of its upload, an appended part, and pieces."""
    whole = bytes(range(256)) * 8_400 + b"one, two"
    with tarfile.open(ROOT / "tests/storage/stores/appended.tar.xz") as archive:
        archive.extractall(tmp_path)
    with StoppedNodes([str(tmp_path / "appended")], even_lost=False) as nodes:
        assert nodes.open("log").read() == whole
    with kvstore.open(tmp_path / "appended", timeout=60) as db:
        append(db, "log", b", three")
        assert db.get("log") == whole + b", three"
