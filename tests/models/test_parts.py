"""Revisions share parts: what is sent, stored, fetched and deleted, also beside other programs."""

import io
import struct
import threading
from contextlib import suppress
from itertools import count
from random import Random

import msgpack
import pytest

from kvstore.errors import CorruptValue, Unavailable, ValueReplaced
from kvstore.models import Registry
from kvstore.models.parts import PART_BYTES_MAX, cut
from tests.support.earlier_revisions import OF_AN_EARLIER_RELEASE
from tests.support.model_files import Watched, safetensors

PARTS = "model-files:parts/"
A, B, C, D = (Random(seed).randbytes(100_000) for seed in range(4))


def stored(db):
    """Return the tensors and files that the store has, each as often as it has it."""
    return sorted(value for _, value in db.scan(PARTS) if value in (A, B, C, D))


def read(models, name, number):
    """Return the files of a revision as the store has them."""
    found = {}
    for info in models.files(name, number):
        with models.open(name, info.name, number) as file:
            found[info.name] = file.read()
    return found


@pytest.fixture
def moved():
    """The tensors and files that were sent or fetched."""
    return []


@pytest.fixture
def watched(models, db, tmp_path, moved):
    def note(call, key, *value):
        if call in ("put", "open") and key.startswith(PARTS):
            moved.extend(each for each in value or [db.get(key)] if each in (A, B, C, D))

    return Registry(Watched(db, note), cache=tmp_path / "cache")


def test_only_what_has_changed_is_sent_and_stored(watched, db, moved):
    watched.publish("m", {"model.safetensors": safetensors(a=A, b=B, tied=A), "words": C})
    assert sorted(moved) == sorted([A, B, C])
    moved.clear()
    tuned = {"other.safetensors": safetensors(bias=b"1", a=A, longer_name=D), "renamed": C}
    assert watched.publish("m", tuned).size == sum(map(len, tuned.values()))
    assert moved == [D]
    assert stored(db) == sorted([A, B, C, D])
    watched.delete("m", 1)
    assert stored(db) == sorted([A, C, D])
    assert read(watched, "m", 2) == tuned
    watched.delete_model("m")
    assert list(db.scan("model-files:")) == []


def test_models_share_nothing(models, db):
    for name in ("m", "m/large", "m2"):
        models.publish(name, {"f": A})
    models.delete_model("m")
    assert stored(db) == [A, A]


@pytest.mark.parametrize(("first", "second"), [(None, None), ("to", "to"), (None, "to")])
def test_only_what_the_machine_lacks_is_fetched(watched, tmp_path, moved, first, second):
    watched.publish("m", {"model.safetensors": safetensors(a=A, b=B), "words": C})
    watched.download("m", 1, to=first and tmp_path / first)
    tuned = {"other.safetensors": safetensors(d=D, a=A), "words": C}
    watched.publish("m", tuned, keep=1)
    moved.clear()
    folder = watched.download("m", 2, to=second and tmp_path / second)
    assert moved == [D]
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == tuned


def test_a_changed_copy_lends_only_what_is_intact(watched, moved):
    watched.publish("m", {"model.safetensors": safetensors(a=A, b=B), "words": C})
    old = watched.download("m", 1)
    (old / "model.safetensors").write_bytes(safetensors(a=A, b=B[::-1]))
    (old / "words").unlink()
    watched.publish("m", {"model.safetensors": safetensors(a=A, b=B), "words": C})
    moved.clear()
    assert (watched.download("m", 2) / "model.safetensors").read_bytes() == safetensors(a=A, b=B)
    assert sorted(moved) == sorted([B, C])


def test_a_damaged_part_is_named_and_the_advice_works(models, db):
    models.publish("m", {"f": A})
    ((key, _),) = db.scan(PARTS)
    db.put(key, B)
    with pytest.raises(CorruptValue, match="delete the key") as failure:
        models.download("m", 1)
    assert key in str(failure.value)
    db.delete(key)
    with pytest.raises(CorruptValue, match="publish the files again"):
        models.download("m", 1)
    models.publish("m", {"f": A})
    assert (models.download("m", 2) / "f").read_bytes() == A


@pytest.mark.parametrize("damage", [B, A[:10], A + B])
def test_a_read_returns_no_other_bytes_than_were_published(models, db, damage):
    models.publish("m", {"m.safetensors": safetensors(a=A)})
    (key,) = (key for key, value in db.scan(PARTS) if value == A)
    db.put(key, damage)
    with suppress(CorruptValue):
        assert models.tensor("m", "m.safetensors", "a", 1).data == A
    with suppress(CorruptValue):
        assert read(models, "m", 1) == {"m.safetensors": safetensors(a=A)}


@pytest.mark.parametrize("absent", ["}", "}:parts"])
def test_no_part_is_deleted_while_a_revision_lacks_its_lists(models, db, absent):
    """As while an earlier release restores a backup."""
    files_id = models.publish("m", {"f": A}).files_id
    lists = dict(db.scan(f"model-files:{{{files_id}{absent}"))
    db.delete_many(lists)
    models.publish("m", {"f": B})
    models.delete("m", 2)
    models.clean()
    db.put_many(lists)
    assert read(models, "m", 1) == {"f": A}
    models.publish("m", {"empty": b""})
    models.clean()
    assert stored(db) == [A]


@pytest.mark.parametrize("of_earlier_release", [False, True])
def test_the_garbage_of_one_model_is_no_revision_of_another(models, db, of_earlier_release):
    if of_earlier_release:
        db.put_many(OF_AN_EARLIER_RELEASE)
    else:
        models.promote("team/digits", models.publish("team/digits", {"weights": b"2"}).number)
    theirs = models.current("team/digits").files_id
    for field in ("garbage", "uploads"):
        db.put("model:{mine}", {field: [theirs]})
        models.clean()
        assert read(models, "team/digits", None) == {"weights": b"2"}


def test_a_file_is_read_from_any_position(models):
    data = safetensors(a=A, small=b"12", b=B)
    models.publish("m", {"m.safetensors": data})
    with models.open("m", "m.safetensors", 1) as file:
        assert file.size == len(data)
        for at in (len(data) - 100_005, 3, len(data) - 1, len(data) + 1):
            file.seek(at)
            assert file.read(100_010) == data[at : at + 100_010]
    with models.open("m", "m.safetensors", 1) as file:
        models.delete("m", 1)
        with pytest.raises(ValueReplaced, match="revision removed"):
            file.read()


@pytest.mark.parametrize(
    "header",
    [
        b"[]",
        b'{"\xff": 1}',
        b'{"a": {"dtype": "U8", "shape": [], "data_offsets": [-999999, 99999999999]}}',
        b'{"__metadata__":' + b"[" * 100_000,
    ],
    ids=len,
)
def test_a_file_with_a_wrong_header_is_cut_like_any_other(header):
    data = struct.pack("<Q", len(header)) + header + bytes(PART_BYTES_MAX + 1)
    spans = cut("m.safetensors", io.BytesIO(data))
    assert b"".join(data[span.start : span.stop] for span in spans) == data
    assert all(0 < len(span) <= PART_BYTES_MAX for span in spans)


def test_short_tensors_share_a_part():
    data = safetensors(a=b"1", b=b"22", c=A, d=b"333")
    assert [len(span) for span in cut("m.safetensors", io.BytesIO(data))[1:]] == [3, len(A), 3]


FILES = {1: {"a": A, "b": B}, 2: {"a": A, "c": C}, "new": {"a": A, "c": C, "d": D}}


def publish(models, name):
    models.publish(name, FILES["new"], tags="new")


def delete_first(models, name):
    models.delete(name, 1)


def delete_both(models, name):
    models.delete(name, 1)
    models.delete(name, 2)


def publish_and_delete_second(models, name):
    publish(models, name)
    models.delete(name, 2)


@pytest.mark.long
@pytest.mark.parametrize(
    ("one", "other"),
    [
        (publish, delete_both),
        (publish, publish),
        (delete_first, publish_and_delete_second),
        (delete_both, publish),
        (publish, None),
        (delete_both, None),
    ],
)
def test_at_each_request_another_program_works_or_this_one_dies(models, db, one, other):
    """Each revision stays whole, and no part stays that none of them has."""
    for step in count():
        name, requests = f"m{step}", count()
        for number in (1, 2):
            models.publish(name, FILES[number])

        def interfere(*_, step=step, name=name, requests=requests):
            at = next(requests)
            if other is None and at >= step:
                raise Unavailable("this program is dead")
            if at == step:
                other(models, name)

        with suppress(Unavailable):
            one(Registry(Watched(db, interfere)), name)
        if other is None:
            models.publish(name, FILES["new"], tags="new")
        needed = set()
        for revision in models.revisions(name):
            files = FILES["new" if revision.tags else revision.number]
            assert read(models, name, revision.number) == files
            needed |= set(files.values())
        assert set(stored(db)) == needed
        db.delete_many([key for key, _ in db.scan("model")])
        if next(requests) <= step:
            break
    assert step > 5


def test_parts_that_an_upload_has_borrowed_in_vain_go_at_its_end(models, db):
    def delete_lender(call, key, *_):
        if call == "put" and key.startswith(PARTS):
            models.delete("m", 1)
            assert stored(db) == [A]

    models.publish("m", {"f": A})
    Registry(Watched(db, delete_lender)).publish("m", {"f": B})
    assert stored(db) == [B]
    assert db.get("model:{m}")["garbage"] == []


def test_no_upload_uses_a_part_that_a_slow_sweep_is_about_to_delete(models, db):
    has_decided, may_delete = threading.Event(), threading.Event()

    def hesitate(call, keys, *_):
        if call == "delete_many" and keys and keys[0].startswith(PARTS):
            has_decided.set()
            may_delete.wait()

    def let_sweep_decide(call, *_):
        if call == "put" and not has_decided.is_set():
            sweep.start()
            has_decided.wait()

    models.publish("m", {"f": A})
    sweep = threading.Thread(target=Registry(Watched(db, hesitate)).delete, args=("m", 1))
    try:
        Registry(Watched(db, let_sweep_decide)).publish("m", {"f": A})
    finally:
        may_delete.set()
        sweep.join()
    assert read(models, "m", 2) == {"f": A}


def test_what_the_first_release_with_parts_stored_opens(models, db):
    files_id = "25c337b9169e4480a35aca528e2a60b3"
    sha256 = "d4735e3a265e16eee03f59718b9b5d03019c07d8b6c51f90da3a666eec13ab35"
    part = f"model-files:parts/team/digits:{files_id}/{{{sha256}}}"
    notice = "/this revision is stored in parts: upgrade ringkv to read it"
    db.put_many(
        {
            "model:{team/digits}": OF_AN_EARLIER_RELEASE["model:{team/digits}"],
            f"model-files:{{{files_id}}}": [
                {"name": notice, "size": 0, "sha256": ""},
                {"name": "weights", "size": 1, "sha256": sha256},
            ],
            f"model-files:{{{files_id}}}:parts": msgpack.packb({"weights": [[part, 1, sha256, 0]]}),
            part: b"2",
        }
    )
    models.publish("team/digits", {"weights": b"2"})
    assert [key for key, _ in db.scan(PARTS)] == [part]
    assert (models.download("team/digits", 2) / "weights").read_bytes() == b"2"
