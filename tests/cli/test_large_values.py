"""Large values on the command line, against an embedded store's cluster of one."""

import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path

import pytest

import kvstore
from kvstore import Client
from kvstore.cli.files import transfer
from kvstore.cli.files.dump import _dump
from kvstore.cli.files.transfer import download, upload
from kvstore.cli.formats import entry_object
from kvstore.cli.progress import TransferBar
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import BadRequest
from tests.support.cluster_processes import command_here

SIZE = 20 * PART_BYTES + 77
DATA = os.urandom(SIZE)


@pytest.fixture
def db(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with kvstore.open(tmp_path / "store", durability="os", timeout=60) as client:
        yield client


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "model.bin"
    path.write_bytes(DATA)
    return path


class Interrupted(TransferBar):
    """Is interrupted after some bytes."""

    def __init__(self, after: int) -> None:
        super().__init__()
        self.left = after
        self.begun_at = 0

    def begin(self, name: str, size: int, done: int) -> None:
        self.begun_at = done

    def advance(self, size: int) -> None:
        self.left -= size
        if self.left <= 0:
            raise KeyboardInterrupt


@pytest.mark.long
def test_an_upload_continues_where_it_was_interrupted(
    db: Client, file: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("kvstore.cli.files.bulk.REMEMBER_EVERY_S", 0.0)
    with pytest.raises(KeyboardInterrupt):
        upload(db, file, "model", Interrupted(18 * PART_BYTES))
    assert db.get("model") is None
    second = Interrupted(2 * SIZE)
    upload(db, file, "model", second)
    assert second.begun_at == 8 * PART_BYTES
    assert db.get("model") == DATA
    entry = db.get_entry("model")
    assert entry is not None
    assert entry.value.sha256 == sha256(DATA).hexdigest()
    assert entry_object("model", entry) == {
        "key": "model",
        "size": SIZE,
        "sha256": entry.value.sha256,
    }


@pytest.mark.long
def test_a_download_continues_where_it_was_interrupted(
    db: Client, file: Path, tmp_path: Path
) -> None:
    db.put("model", DATA)
    target = tmp_path / "copy.bin"
    with pytest.raises(KeyboardInterrupt):
        download(db, "model", target, Interrupted(transfer.PIECE_BYTES))
    assert not target.exists()
    second = Interrupted(2 * SIZE)
    download(db, "model", target, second)
    assert second.begun_at == transfer.PIECE_BYTES
    assert target.read_bytes() == DATA
    assert not list(tmp_path.glob("*.part"))


def save_dump(db: Client, path: Path) -> None:
    _dump(str(path), db, "", "jsonl", {})


def save_value(db: Client, path: Path) -> None:
    download(db, "small", path, TransferBar())


@pytest.mark.parametrize("save", [save_value, save_dump])
def test_saving_to_a_link_or_pipe_writes_through_it(
    db: Client, tmp_path: Path, save: Callable[[Client, Path], None]
) -> None:
    db.put("small", b"some bytes")
    file, link, pipe = tmp_path / "file", tmp_path / "link", tmp_path / "pipe"
    link.symlink_to(file)
    save(db, link)
    assert link.is_symlink()
    assert file.stat().st_size >= 10
    os.mkfifo(pipe)
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)
    save(db, pipe)
    assert pipe.is_fifo()
    assert os.read(reader, 1_000) == file.read_bytes()
    os.close(reader)


@pytest.mark.parametrize("save", [save_value, pytest.param(save_dump, marks=pytest.mark.long)])
@pytest.mark.long
def test_commands_that_write_the_same_file_at_once_take_turns(
    db: Client, tmp_path: Path, save: Callable[[Client, Path], None]
) -> None:
    db.put("small", DATA)
    save(db, tmp_path / "alone")
    with ThreadPoolExecutor(4) as commands:
        list(commands.map(save, [db] * 4, [tmp_path / "file"] * 4))
    assert (tmp_path / "file").read_bytes() == (tmp_path / "alone").read_bytes()
    assert not list(tmp_path.glob("*.part"))


def test_a_file_that_became_shorter_is_not_stored(db: Client, file: Path) -> None:
    db.put("model", b"old")

    class Shortened(TransferBar):
        def advance(self, size: int) -> None:
            os.truncate(file, 0)

    with pytest.raises(BadRequest, match="became shorter while it was being read"):
        upload(db, file, "model", Shortened())
    assert db.get("model") == b"old"


@pytest.mark.long
async def test_put_get_and_copy_transfer_large_values(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    import asyncio

    from tests.support.node_harness import running

    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    folder = tmp_path / "checkpoints"
    (folder / "deep").mkdir(parents=True)
    (folder / "model.bin").write_bytes(DATA)
    (folder / "deep" / "notes.txt").write_bytes(b"small")
    async with running() as node:
        url = f"kv://127.0.0.1:{node.port}/?timeout=60"

        async def run(*arguments: str, data: bytes = b"") -> bytes:
            done = await asyncio.to_thread(
                command_here, *arguments, url=url, stdin=data, text=False
            )
            assert done.returncode == 0, done.stderr
            return done.stdout

        await run("put", "one", f"@{folder / 'model.bin'}")
        assert await run("get", "one") == DATA
        await run("get", "one", "-o", str(tmp_path / "one"))
        assert (tmp_path / "one").read_bytes() == DATA
        await run("put", "two", "-", data=DATA)
        assert b'"size":%d' % len(DATA) in await run("scan", "-o", "json")
        await run("cp", "-r", str(folder), "kv:runs/7/")
        assert await run("scan", "runs/", "-o", "name") in (
            b"runs/7/deep/notes.txt\nruns/7/model.bin\n",
            b"runs/7/model.bin\nruns/7/deep/notes.txt\n",
        )
        await run("cp", "-r", "kv:runs/7/", str(tmp_path / "back"))
        assert (tmp_path / "back" / "model.bin").read_bytes() == DATA
        assert (tmp_path / "back" / "deep" / "notes.txt").read_bytes() == b"small"
        for key in ("both/a", "both/a/b"):
            await run("cp", str(folder / "deep" / "notes.txt"), f"kv:{key}")
        refused = await asyncio.to_thread(
            command_here, "cp", "-r", "kv:both", str(tmp_path / "c"), url=url, text=False
        )
        assert refused.returncode == 2
        assert str(tmp_path / "c" / "a").encode() in refused.stderr.replace(b"\n", b"")
        assert b"Traceback" not in refused.stderr
        saved = str(tmp_path / "backup.msgpack")
        await run("dump", saved)
        await run("delete", "one")
        await run("load", saved)
        assert await run("get", "one") == DATA
        left_out = await asyncio.to_thread(
            command_here, "dump", "-", "--format", "csv", url=url, text=False
        )
        assert left_out.returncode == 2
        assert b"use msgpack or jsonl" in left_out.stderr
