"""The manual's commands that write a file or upload one give the new value when they run again."""

import json
import os
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.cluster_processes import command_here
from tests.support.doc_blocks import with_ports_of
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

LARGE_VALUES = "docs/use/large-values.md"
COMMANDS = "docs/reference/commands.md"
SIZES = (1_500_000, 1_500_000, 2_500_000, 100, 100)


@pytest.fixture
def run(cluster, tmp_path, monkeypatch):
    """Run the one command of a page that contains a text, and return its exit status."""
    monkeypatch.chdir(tmp_path)

    def run(page, text):
        lines = [line.removeprefix("$ ") for line in (ROOT / page).read_text().splitlines()]
        (line,) = [
            each for each in lines if each.startswith(("curl ", "kvstore ")) and text in each
        ]
        words = shlex.split(with_ports_of(cluster, line))
        if words[0] == "kvstore":
            return command_here(*words[1:], url=cluster.url).returncode
        words[-1] += "?timeout=60"
        return subprocess.run(words, capture_output=True, timeout=WAIT_S).returncode

    return run


@pytest.mark.parametrize(
    ("page", "text", "key", "file"),
    [
        (LARGE_VALUES, "-o checkpoint.pt", "runs/7/checkpoint", "checkpoint.pt"),
        (LARGE_VALUES, "-o llama", "models/llama", "llama.safetensors"),
        (LARGE_VALUES, "cp -r kv:", "runs/7/weights", "checkpoints/weights"),
        (COMMANDS, "-o logo.png", "logo", "logo.png"),
    ],
)
def test_a_download_replaces_the_file(run, db, page, text, key, file):
    for value in map(os.urandom, SIZES):
        db.put(key, value)
        assert run(page, text) == 0
        assert Path(file).read_bytes() == value


@pytest.mark.parametrize(
    ("page", "text", "key", "file"),
    [
        (LARGE_VALUES, "-T checkpoint.pt", "runs/7/checkpoint", "checkpoint.pt"),
        (LARGE_VALUES, "@llama", "models/llama", "llama.safetensors"),
        (LARGE_VALUES, "cp -r ./", "runs/7/weights", "checkpoints/weights"),
        (COMMANDS, "cp logo.png", "logo", "logo.png"),
    ],
)
def test_an_upload_replaces_the_value(run, db, page, text, key, file):
    Path("checkpoints").mkdir()
    for value in map(os.urandom, SIZES):
        Path(file).write_bytes(value)
        assert run(page, text) == 0
        assert db.get(key) == value


def test_curl_does_not_save_an_error_as_the_checkpoint(run, db):
    db.delete("runs/7/checkpoint")
    Path("checkpoint.pt").write_bytes(b"old")
    assert run(LARGE_VALUES, "-o checkpoint.pt") != 0
    assert Path("checkpoint.pt").read_bytes() == b"old"


def test_a_model_s_download_replaces_the_folder(run):
    Path("out").mkdir()
    for value in map(os.urandom, SIZES):
        Path("out/weights").write_bytes(value)
        assert run(COMMANDS, "models publish digits") == 0
        assert run(COMMANDS, "--to ./digits") == 0
        assert Path("digits/weights").read_bytes() == value


def test_a_dump_replaces_its_file_or_fails(run, db):
    for value in ("Ada", "Eve"):
        db.put_many({"person:1": value, "user:1": value})
        assert run("docs/use/cli.md", "dump people.jsonl") == 0
        assert json.loads(Path("people.jsonl").read_text())["value"] == value
        assert (run(COMMANDS, "dump users.jsonl") == 0) == (value == "Ada")
