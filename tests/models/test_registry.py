"""The model registry on a store in this process."""

import enum
import json
import math
import os
import struct
import threading
from typing import TYPE_CHECKING

import pytest

import kvstore
from kvstore.errors import BadRequest, SetupError, Unavailable
from kvstore.models import NoSuchRevision, Registry
from tests.support.earlier_revisions import OF_AN_EARLIER_RELEASE

if TYPE_CHECKING:
    pass

LARGE = os.urandom(2_500_000)


def file_keys(db):
    return [key for key, _ in db.scan("model-files:")]


def test_a_folder_comes_back_as_it_was(models, tmp_path):
    folder = tmp_path / "out"
    (folder / "deep").mkdir(parents=True)
    (folder / "weights.bin").write_bytes(LARGE)
    (folder / "deep" / "empty").write_bytes(b"")
    revision = models.publish("team/digits", folder, metrics={"accuracy": 1}, tags=["first"])
    assert (revision.number, revision.size) == (1, len(LARGE))
    assert models.current("team/digits") is None
    assert models.promote("team/digits", 1) == revision == models.current("team/digits")
    copy = models.download("team/digits")
    assert (copy / "weights.bin").read_bytes() == LARGE
    assert (copy / "deep" / "empty").read_bytes() == b""
    assert models.names() == ["team/digits"]


def test_a_damaged_copy_is_mended_and_an_interrupted_one_continues(models, db, monkeypatch):
    models.publish("m", {"weights": LARGE, "small": b"1"})
    folder = models.download("m", 1)
    (folder / "small").write_bytes(b"2")
    arriving = folder.with_name(f".{folder.name}.ringkv.{folder.name[2:]}")
    arriving.mkdir()
    (folder / "weights").rename(arriving / "weights")
    os.truncate(arriving / "weights", 2_000_000)
    places = []
    opened = db.open

    def watched(key, **options):
        source = opened(key, **options)
        seek = source.seek
        monkeypatch.setattr(source, "seek", lambda at: places.append(at) or seek(at), raising=False)
        return source

    monkeypatch.setattr(db, "open", watched)
    assert models.download("m", 1) == folder
    assert (folder / "weights").read_bytes() == LARGE
    assert (folder / "small").read_bytes() == b"1"
    assert places == [2_000_000, 0]
    (folder / "weights").unlink()
    arriving.mkdir()
    (arriving / "weights").write_bytes(b"damage")
    models.download("m", 1)
    assert (folder / "weights").read_bytes() == LARGE


def test_promote_and_rollback(models):
    with pytest.raises(NoSuchRevision, match="no revisions: check its name"):
        models.download("m")
    for _ in range(3):
        models.publish("m", {"f": b""})
    with pytest.raises(NoSuchRevision, match="promote one"):
        models.download("m")
    assert models.files("m", "3") == models.files("m", 3)
    with pytest.raises(NoSuchRevision, match=r"no revision 4.*1, 2, 3"):
        models.promote("m", 4)
    for number in (1, 3, 3, 2):
        models.promote("m", number)
    assert [models.rollback("m").number for _ in range(2)] == [3, 1]
    with pytest.raises(NoSuchRevision, match="before"):
        models.rollback("m")


def test_an_upload_that_fails_leaves_nothing(models, db, monkeypatch):
    put = db.put

    def failing(key, value, **options):
        if value == b"2":
            raise Unavailable("the cluster is gone")
        return put(key, value, **options)

    monkeypatch.setattr(db, "put", failing)
    with pytest.raises(Unavailable):
        models.publish("m", {"first": LARGE, "second": b"2"})
    monkeypatch.undo()
    assert models.revisions("m") == []
    assert file_keys(db) == models.names() == []
    assert models.publish("m", {"only": b"1"}).number == 1
    assert len(file_keys(db)) == 3  # two lists and a part


def test_old_revisions_are_deleted_unless_promoted_or_in_use(models, db):
    models.publish("m", {"f": b"1"})
    models.promote("m", 1)
    for _ in range(3):
        models.publish("m", {"f": b"2"}, keep=2)
    assert [r.number for r in models.revisions("m")] == [1, 3, 4]
    models.promote("m", 4)
    with models._records.user_of(models.revisions("m")[1].files_id):  # a download is under way
        models.publish("m", {"f": b"5"}, keep=1)
        assert [r.number for r in models.revisions("m")] == [1, 4, 5]
        assert len(file_keys(db)) == 4 * 2 + 3
    models.publish("m", {"f": b"6"}, keep=1)
    assert [r.number for r in models.revisions("m")] == [1, 4, 6]
    assert len(file_keys(db)) == 3 * 2 + 3


def test_a_clean_up_spares_a_revision_that_is_published_meanwhile(models, db, monkeypatch):
    publisher, is_stored, may_end = Registry(db), threading.Event(), threading.Event()

    def check_lease(_):
        is_stored.set()
        may_end.wait()

    monkeypatch.setattr("kvstore.recipes.sync.Lease.check", check_lease)
    thread = threading.Thread(target=publisher.publish, args=("m", {"weights": LARGE}))
    records = models._records
    is_used = records._is_used

    def is_used_after_the_end(files_id):
        may_end.set()
        thread.join()
        return is_used(files_id)

    monkeypatch.setattr(records, "_is_used", is_used_after_the_end)
    thread.start()
    is_stored.wait()
    records.remove_garbage("m")
    with models.open("m", "weights", 1) as file:
        assert file.read() == LARGE


def test_a_watch_sees_each_promotion(models):
    models.publish("m", {"f": b"1"})
    models.promote("m", 1)
    revisions = models.watch("m")
    assert next(revisions).number == 1
    models.publish("m", {"f": b"2"})
    timer = threading.Timer(0.1, models.promote, ("m", 2))
    timer.start()
    assert next(revisions).number == 2
    timer.join()
    revisions.close()


def test_a_watch_ends_when_the_client_is_closed(tmp_path):
    with kvstore.open(tmp_path / "store", durability="os", timeout=60) as client:
        models = Registry(client)
        models.publish("m", {"f": b"1"})
        models.promote("m", 1)
        revisions = models.watch("m")
        assert next(revisions).number == 1
        client.close()
        assert list(revisions) == []


def test_a_single_tensor_is_read_without_the_rest(models):
    place = [400_000, 400_012]
    header = {
        "__metadata__": {"format": "pt"},
        "rest": {"dtype": "U8", "shape": [400_000], "data_offsets": [0, 400_000]},
        "bias": {"dtype": "F32", "shape": [3, 1], "data_offsets": place},
    }
    head = json.dumps(header).encode()
    data = struct.pack("<Q", len(head)) + head + bytes(400_000) + struct.pack("<3f", 1, 2, 3)
    models.publish("m", {"model.safetensors": data, "text": b"no tensors"})
    tensor = models.tensor("m", "model.safetensors", "bias", 1)
    assert (tensor.dtype, tensor.shape) == ("F32", (3, 1))
    assert struct.unpack("<3f", tensor.data) == (1, 2, 3)
    with pytest.raises(BadRequest, match="there are rest, bias"):
        models.tensor("m", "model.safetensors", "weight", 1)
    with pytest.raises(BadRequest, match=r"no \.safetensors file"):
        models.tensor("m", "text", "bias", 1)


def test_a_tensor_of_a_model_in_several_files_is_found_by_the_index(models):
    shards, places = {}, {}
    for number, tensor in enumerate(("embed", "head"), 1):
        head = json.dumps({tensor: {"dtype": "U8", "shape": [1], "data_offsets": [0, 1]}}).encode()
        name = f"model-{number:05}-of-00002.safetensors"
        shards[f"llm/{name}"] = struct.pack("<Q", len(head)) + head + bytes([number])
        places[tensor] = name
    index = json.dumps({"metadata": {"total_size": 2}, "weight_map": places}).encode()
    broken = {"broken.safetensors.index.json": b"[]"}
    models.publish("m", {**shards, "llm/model.safetensors.index.json": index, **broken})
    for number, tensor in enumerate(places, 1):
        assert models.tensor("m", "llm/model.safetensors", tensor, 1).data == bytes([number])
    with pytest.raises(BadRequest, match="there are embed, head"):
        models.tensor("m", "llm/model.safetensors", "tail", 1)
    with pytest.raises(BadRequest, match=r"no index of \.safetensors files"):
        models.tensor("m", "broken.safetensors", "tail", 1)


def test_a_missing_file_is_named_as_the_user_knows_it(models):
    models.publish("team/m", {"f": b"1"})
    for read in (models.open, lambda *file: models.tensor(*file[:2], "bias", file[2])):
        with pytest.raises(FileNotFoundError, match=r"revision 1 of team/m.*: 'g'$"):
            read("team/m", "g", 1)


@pytest.mark.parametrize("name", ["../f", "/f", "a/../b", "", "a//b"])
def test_names_stay_within_the_folder(models, name):
    with pytest.raises(BadRequest):
        models.publish("m", {name: b""})


def test_links_count_as_what_they_lead_to(models, tmp_path):
    shared, folder = tmp_path / "shared", tmp_path / "out"
    for each in (shared, folder):
        each.mkdir()
    (shared / "words.json").write_text("{}")
    (folder / "tokenizer").symlink_to(shared)
    (folder / "words.json").symlink_to(shared / "words.json")
    models.publish("m", folder)
    assert [file.name for file in models.files("m", 1)] == ["tokenizer/words.json", "words.json"]
    (folder / "lost").symlink_to("nowhere")
    with pytest.raises(BadRequest, match="lost is a link to nowhere, which does not exist"):
        models.publish("m", folder)
    (folder / "lost").unlink()
    (shared / "back").symlink_to(folder)
    with pytest.raises(BadRequest, match="tokenizer/back is a link to a folder that it is in"):
        models.publish("m", folder)
    (shared / "back").unlink()
    os.mkfifo(folder / "pipe")
    with pytest.raises(BadRequest, match="pipe is neither a file nor a folder"):
        models.publish("m", folder)


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({"a": b"", "a/b": b""}, "'a' cannot be a file and the folder of 'a/b'"),
        ({"x" * 256: b""}, "too long"),
        ({"a\0b": b""}, "no name of a file"),
        ({"\udcff": b""}, "not UTF-8"),
        ({f"{number:0200}": b"" for number in range(4_000)}, "4,000 files are too many"),
    ],
)
def test_what_could_not_be_downloaded_is_refused_at_once(models, db, files, problem):
    with pytest.raises(BadRequest, match=problem):
        models.publish("m", files)
    assert list(db.scan("model")) == []


def test_metrics_and_tags_as_programs_give_them(models):
    first = models.publish("m", {"f": b""}, metrics={"loss": float("nan"), 1: 2}, tags="prod")
    assert first.tags == ["prod"]
    models.promote("m", 1)
    found = models.current("m")
    assert math.isnan(found.metrics["loss"])
    assert found.metrics["1"] == 2


def test_names_for_revisions(models):
    for _ in range(4):
        models.publish("m", {"f": b""})
    models.promote("m", 1)
    assert models.promote("m", 2, alias="canary").number == 2
    canaries = models.watch("m", "canary")
    assert next(canaries).number == 2
    assert models.current("m").number == 1
    models.promote("m", 4, alias="canary")
    assert next(canaries).number == models.current("m", "canary").number == 4
    canaries.close()
    models.publish("m", {"f": b""}, keep=1)
    assert [r.number for r in models.revisions("m")] == [1, 4, 5]
    models.promote("m", "canary")
    assert models.current("m").number == 4
    models.demote("m", "canary")
    assert (models.aliases("m"), models.current("m", "canary")) == ({}, None)
    with pytest.raises(NoSuchRevision, match="called 'canary'"):
        models.demote("m", "canary")
    for alias in ("7", "current", "", "a b", "{x}"):
        with pytest.raises(BadRequest, match="cannot name a revision"):
            models.promote("m", 4, alias=alias)


def test_delete(models, db):
    for _ in range(3):
        models.publish("m", {"f": b"1"})
    models.promote("m", 2)
    models.promote("m", 1)
    with pytest.raises(BadRequest, match="revision 1 is current"):
        models.delete("m", 1)
    models.delete("m", 2)
    assert [r.number for r in models.revisions("m")] == [1, 3]
    assert len(file_keys(db)) == 2 * 2 + 1
    with pytest.raises(NoSuchRevision, match="before"):
        models.rollback("m")
    models.delete_model("m")
    assert file_keys(db) == models.names() == models.revisions("m") == []
    with pytest.raises(NoSuchRevision):
        models.delete_model("m")
    assert models.publish("m", {"f": b"1"}).number == 4


def test_a_model_can_be_deleted_after_its_newest_revision(models):
    for _ in range(2):
        models.publish("m", {"f": b"1"})
    models.delete("m", 2)
    models.delete_model("m")
    assert models.names() == []


def test_a_publisher_that_is_killed_leaves_no_model(models, db, monkeypatch):
    monkeypatch.setattr(models._records, "remove_garbage", lambda _: None)
    monkeypatch.setattr("kvstore.models.sync.uploads.Upload.store", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        models.publish("m", {"f": b"1"})
    assert list(db.scan("model:")) != []
    assert models.names() == []
    monkeypatch.undo()
    db.put(f"model-files:{{{db.get('model:{m}')['uploads'][0]}}}/f", b"1")
    assert models.clean() == []
    assert file_keys(db) == []


def test_a_model_with_too_many_revisions_is_refused(models, monkeypatch):
    for _ in range(3):
        models.publish("m", {"f": b"1"})
    monkeypatch.setattr("kvstore.models.index.INDEX_BYTES_MAX", 300)
    with pytest.raises(BadRequest, match=r"has 3 revisions, and there is no room for more"):
        models.publish("m", {"f": b"1"})
    models.publish("m", {"f": b"1"}, keep=1)
    models.publish("m", {"f": b"1"})


def test_models_of_earlier_releases_go_on(models, db):
    db.put_many(OF_AN_EARLIER_RELEASE)
    assert models.names() == ["team/digits"]
    (revision,) = models.revisions("team/digits")
    assert (revision.tags, revision.metrics) == (["first"], {"accuracy": 0.5})
    assert (models.download("team/digits") / "weights").read_bytes() == b"2"
    with models.open("team/digits", "weights") as file:
        assert file.read() == b"2"
    assert models.publish("team/digits", {"weights": b"3"}).number == 3
    models.promote("team/digits", 3)
    assert models.rollback("team/digits") == revision


def test_publishing_something_that_is_no_model_is_refused(models, tmp_path):
    with pytest.raises(BadRequest, match="no files"):
        models.publish("m", tmp_path)
    with pytest.raises(BadRequest, match="no name"):
        models.publish("{m}", {"f": b""})
    with pytest.raises(BadRequest, match="is no file"):
        models.publish("m", tmp_path / "missing")


def test_only_a_download_needs_a_home_directory(db, monkeypatch):
    """Some containers run as a user without a name."""

    def home():
        raise RuntimeError("Could not determine home directory.")

    monkeypatch.setattr("pathlib.Path.home", home)
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    models = Registry(db)
    revision = models.publish("m", {"weights": b"1"})
    with pytest.raises(SetupError, match="XDG_CACHE_HOME"):
        models.download("m", revision.number)


def test_another_key_below_the_index_of_a_model_is_no_model(models, db):
    models.publish("chat", {"weights": b"1"})
    for key in ("model:{chat}:note", "model:{chat}x}", "model:{chat"):
        db.put(key, {"revisions": [1]})
    assert models.names() == ["chat"]
    models.clean()


def test_an_alias_may_be_bytes_or_an_enum(models):
    alias = enum.Enum("Alias", {"CANARY": "canary"}).CANARY
    models.publish("chat", {"weights": b"1"})
    models.promote("chat", 1, alias=b"canary")
    assert models.aliases("chat") == {"canary": 1}
    assert models.current("chat", alias).number == models.promote("chat", alias).number == 1
    models.demote("chat", alias)
    assert models.aliases("chat") == {}
