"""``kv://runs/7`` names the key ``runs/7`` in `cp`, in fsspec and in `publish`."""

from pathlib import Path
from random import Random

import fsspec
import pytest

import kvstore
from kvstore.common.store_paths import check_names_no_cluster
from kvstore.errors import BadRequest
from kvstore.models import AsyncRegistry, Registry
from tests.support.cluster_processes import command_here
from tests.support.waiting import WAIT_S

SEEDS = ["db1:7401", "data:7500"]


@pytest.mark.parametrize(
    "first",
    ["10.0.0.1:7401", "[::1]:1", "LocalHost:80", "db1", "data:7500", "db9,db1", "secret@db1?tls=1"],
)
def test_an_address_is_not_the_beginning_of_a_path(first):
    with pytest.raises(BadRequest, match=r"write 'kv://a\.csv'.*KVSTORE_URL=kv://") as refused:
        check_names_no_cluster(f"{first}/a.csv", SEEDS)
    assert "secret" not in str(refused.value)


@pytest.mark.parametrize("key", ["run:7/x", "data/x", "10.0.0.1/log", "logs/db1:7401", "12:30", ""])
def test_other_names_stay_keys(key):
    check_names_no_cluster(key, SEEDS)


def test_cp_and_fsspec_agree(cluster, db, tmp_path):
    def cp(source, target):
        return command_here("cp", str(source), str(target), url=cluster.url)

    file = tmp_path / "file"
    file.write_text("new")
    assert cp(file, "kv://paths/7").returncode == 0
    assert db.get("paths/7") == b"new"
    assert cp("kv:paths/7", tmp_path / "short").returncode == 0

    assert "KVSTORE_URL=kv://localhost:1" in cp(file, "kv://localhost:1/paths").stderr
    for path in ("kv://localhost:1/paths", "kv://[::1]:1/paths"):
        with pytest.raises(BadRequest, match="KVSTORE_URL"):
            fsspec.open(path, "wb", cluster=cluster.url).open()
    files = fsspec.filesystem("kv", cluster=cluster.url)
    with pytest.raises(BadRequest, match="write 'kv://paths/8'"):
        files.pipe_file("kv:paths/8", b"")
    assert db.get("localhost:1/paths") is None

    for key in ("//paths/7", "localhost:1/paths", "kv:paths/7"):  # as 0.12 could store them
        db.put(key, key.encode())
        assert cp(f"kv://{key}", file).returncode == 0
        assert file.read_bytes() == files.cat_file(f"kv://{key}") == key.encode()
        files.rm_file(f"kv://{key}")
    assert db.delete("paths/7")


@pytest.fixture
def models(db, tmp_path):
    registry = Registry(db, cache=tmp_path)
    yield registry
    db.delete_many([key for key, _ in db.scan("trained/")])
    if "stored" in registry.names():
        registry.delete_model("stored")


@pytest.mark.long
async def test_a_folder_in_the_store_is_published(cluster, db, models):
    files = {"model.bin": Random(1).randbytes(1_500_000), "sub/a.json": b"{}", "empty": b""}
    for name, content in {**files, ".git/config": b"secret", "logs/score": 0.5}.items():
        db.put(f"trained/7/{name}", content)
    db.put("trained/70/other", b"")
    arguments = ("models", "publish", "stored", "kv://trained/7", "--exclude", "logs")
    assert command_here(*arguments, url=cluster.url).stdout == "1\n"
    async with kvstore.connect_async(cluster.url, timeout=WAIT_S) as client:
        await AsyncRegistry(client).publish("stored", "kv:trained/7/", exclude=["logs"])
    models.publish("stored", {name: f"kv://trained/7/{name}" for name in files})
    db.delete_many([f"trained/7/{name}" for name in files])
    for number in (1, 2, 3):
        folder = models.download("stored", number)
        names = [file.name for file in models.files("stored", number)]
        assert {name: (folder / name).read_bytes() for name in names} == files


def test_what_cannot_be_published_from_the_store_is_refused(db, models):
    db.put("trained/7/model.pt", b"old")
    db.put("trained/8/score", 0.5)
    db.put("trained/9/model.safetensors", b"\xff\0\0\0\0\0\0\0{")
    for path, message in [
        ("kv://trained/6", "the store has no file at 'kv://trained/6'"),
        ("kv://", "would publish all keys"),
        ("", "the path is empty"),
        ("kv://trained/8", "its value is not bytes"),
        ("kv://trained/9", "ends within its header"),
        (Path("kv://trained/7"), "as a str, not a Path"),
    ]:
        with pytest.raises(BadRequest, match=message):
            models.publish("stored", path)
    for moment in (0, 3):  # before the weights are read, and afterwards

        def overwrite(done, _, moment=moment):
            if done == moment:
                db.put("trained/7/model.pt", b"new")

        with pytest.raises(BadRequest, match=r"'model\.pt' changed"):
            models.publish("stored", "kv://trained/7", progress=overwrite)
    assert models.publish("stored", "kv://trained/7/model.pt").size == 3


def test_the_command_does_not_publish_the_working_directory_for_an_empty_path(
    cluster, models, tmp_path, monkeypatch
):
    (tmp_path / "notes").write_text("private")
    monkeypatch.chdir(tmp_path)
    done = command_here("models", "publish", "stored", "", url=cluster.url)
    assert (done.returncode, models.revisions("stored")) == (2, [])
    assert "the path is empty" in done.stderr
