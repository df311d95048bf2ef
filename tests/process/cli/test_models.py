"""`kvstore models` against real nodes."""

import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.models import Registry
from kvstore.models.sync.trials import Trials
from tests.support.cluster_processes import command, command_here
from tests.support.waiting import wait_for


def test_from_publish_to_rollback(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))

    def models(*arguments, status=0):
        done = command_here("models", *arguments, url=cluster.url)
        assert done.returncode == status, done.stderr
        return done.stdout or done.stderr

    folder = tmp_path / "out"
    folder.mkdir()
    (folder / "weights").write_bytes(b"1")
    publish = ("publish", "team/m", str(folder), "--metric", "accuracy=0.5", "--tag", "first")
    assert models(*publish) == "1\n"
    assert "promote one" in models("current", "team/m", status=2)
    (folder / "weights").write_bytes(b"22")
    assert models(*publish, "--promote") == "2\n"
    models("promote", "team/m", "1")
    assert models("rollback", "team/m") == "2\n" == models("current", "team/m")
    first, second = json.loads(models("list", "team/m", "-o", "json"))
    assert (first["revision"], first["size"], first["current"]) == (1, 1, False)
    assert (second["metrics"], second["tags"]) == ({"accuracy": 0.5}, ["first"])
    assert "team/m  2        2" in models("list")
    target = tmp_path / "copy"
    assert models("download", "team/m", "--to", str(target)) == f"{target}\n"
    assert (target / "weights").read_bytes() == b"22"
    one = ("download", "team/m", "--to", str(target), "--file")
    assert models(*one, "weights") == f"{target / 'weights'}\n"
    assert "no such file in revision 2 of team/m" in models(*one, "nothing", status=2)
    assert "no revision 9" in models("promote", "team/m", "9", status=2)

    assert "revision 1 of team/m is canary" in models("promote", "team/m", "1", "--as", "canary")
    assert models("current", "team/m", "canary") == "1\n"
    assert [row["aliases"] for row in json.loads(models("list", "team/m", "-o", "json"))] == [
        ["canary"],
        [],
    ]
    assert models("download", "team/m", "canary", "--to", str(target)) == f"{target}\n"
    assert (target / "weights").read_bytes() == b"1"
    assert "demote 'canary' first" in models("delete", "team/m", "1", status=2)
    models("demote", "team/m", "canary")
    models("delete", "team/m", "1")
    assert "write --all" in models("delete", "team/m", status=2)
    assert "/dev/null: File exists" in models("download", "team/m", "--to", "/dev/null/m", status=2)
    cached = models("download", "team/m")
    assert models("clean", "--limit", "1GiB") == ""
    assert models("clean", "--limit", "0") == cached
    assert "such as 20GiB" in models("clean", "--limit", "much", status=2)
    models("delete", "team/m", "--all")
    assert "team/m" not in models("list")
    assert "write accuracy=0.97" in models(*publish, "--metric", "high", status=2)


@pytest.mark.long
def test_processes_that_download_into_one_folder_leave_it_whole(cluster, db, tmp_path):
    """One is killed at its work, and two others take over at the same moment."""
    weights = os.urandom(50_000_000)
    Registry(db).publish("shared", {"weights": weights, "config.json": b"{}"})
    folder = tmp_path / "served"
    download = ("models", "download", "shared", "1", "--to", str(folder))
    killed = subprocess.Popen([sys.executable, "-m", "kvstore", *download, "--url", cluster.url])
    wait_for(lambda: list(tmp_path.glob(".served.ringkv.*/weights")), "it has begun")
    killed.kill()
    killed.wait()
    with ThreadPoolExecutor(2) as threads:
        for done in threads.map(lambda _: command(*download, url=cluster.url), range(2)):
            assert done.stdout == f"{folder}\n", done.stderr
    assert {path.name: path.read_bytes() for path in folder.iterdir()} == {
        "weights": weights,
        "config.json": b"{}",
    }
    assert sorted(path.name for path in tmp_path.iterdir()) == [".served.ringkv", "served"]


def test_the_reason_of_an_engine_stays_text(cluster, db):
    Registry(db).promote("red", Registry(db).publish("red", {"weights": b""}).number)
    Trials(db, "red").refuse(1, "\x1b[31mno memory")
    for name in ([], ["red"]):
        assert r"\x1b[31mno memory" in command_here("models", "list", *name, url=cluster.url).stdout


@pytest.mark.long
def test_what_is_left_out_is_said_and_tags_stay_text(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "out/.git").mkdir(parents=True)
    for name in (".git/config", "train.log", "cut.safetensors"):
        (tmp_path / "out" / name).touch()
    options = ("--exclude", "*.log", "--no-check", "--tag", "\x1b[2J", "--metric", "\x07=1")
    done = command("models", "publish", "said", "~/out", *options, url=cluster.url)
    assert (done.returncode, done.stdout) == (0, "1\n")
    assert "'.git' is left out" in done.stderr
    listed = command_here("models", "list", "said", url=cluster.url).stdout
    assert r"\x07=1" in listed
    assert r"\x1b[2J" in listed
    copy = command_here("models", "download", "said", "1", url=cluster.url).stdout
    assert os.listdir(copy.strip()) == ["cut.safetensors"]
    assert command_here("models", "download", "said", "--offline", url=cluster.url).stdout == copy
