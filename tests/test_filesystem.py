"""The test suite of fsspec for file systems, on a real node."""

import asyncio
import os
import threading
from collections.abc import Iterator
from contextlib import suppress
from io import UnsupportedOperation
from pathlib import Path
from typing import Any

import fsspec
import pytest
from fsspec import AbstractFileSystem
from fsspec.compression import available_compressions
from fsspec.core import url_to_fs
from fsspec.tests.abstract import (
    AbstractCopyTests,
    AbstractFixtures,
    AbstractGetTests,
    AbstractOpenTests,
    AbstractPipeTests,
    AbstractPutTests,
)

from kvstore import BadRequest, ClientClosed, ValueTooLarge, VersionConflict, WrongType
from kvstore.client.scanning import file_listing
from kvstore.cluster.large_values import PART_BYTES, SIZE_BYTES_MAX
from kvstore.cluster.records import HEAD_BYTES_MAX
from kvstore.filesystem import KVFileSystem
from tests.support.node_harness import running


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    """Run a node on its own event loop."""
    ready, end = threading.Event(), asyncio.Event()
    found: list[Any] = []

    async def serve() -> None:
        async with running() as node:
            found.extend((f"kv://127.0.0.1:{node.port}/?timeout=60", asyncio.get_running_loop()))
            ready.set()
            await end.wait()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert ready.wait(60)
    yield found[0]
    found[1].call_soon_threadsafe(end.set)
    thread.join()


class KVFixtures(AbstractFixtures):
    @pytest.fixture
    def fs(self, url: str) -> KVFileSystem:
        fsspec.register_implementation("kv", KVFileSystem, clobber=True)
        return fsspec.filesystem("kv", cluster=url)

    @pytest.fixture
    def fs_path(self) -> str:
        return "tests"

    @pytest.fixture
    def supports_empty_directories(self) -> bool:
        return False


@pytest.mark.long
class TestCopy(AbstractCopyTests, KVFixtures):
    pass


@pytest.mark.long
class TestGet(AbstractGetTests, KVFixtures):
    pass


class TestOpen(AbstractOpenTests, KVFixtures):
    pass


class TestPipe(AbstractPipeTests, KVFixtures):
    pass


@pytest.mark.long
class TestPut(AbstractPutTests, KVFixtures):
    pass


@pytest.fixture
def fs(url: str) -> Iterator[KVFileSystem]:
    """An empty file system."""
    fsspec.register_implementation("kv", KVFileSystem, clobber=True)
    files = fsspec.filesystem("kv", cluster=url)
    yield files
    files.client.delete_many([key for key, _ in files.client.scan()])


def test_any_library_opens_a_key_by_its_url(fs: KVFileSystem, url: str) -> None:
    data = bytes(range(256)) * (PART_BYTES // 100)
    with fsspec.open("kv://runs/7/model.pt", "wb", cluster=url) as file:
        file.write(data)
    with fsspec.open("kv://runs/7/model.pt", url=url) as file:  # the old name
        file.seek(PART_BYTES)
        assert file.read() == data[PART_BYTES:]
    found, path = url_to_fs("kv://runs/7/model.pt", cluster=url)  # it has a parameter `url`
    assert found.size(path) == len(data)
    assert fs.ls("runs", detail=False) == ["runs/7"]
    assert fs.info("runs/7/model.pt")["size"] == len(data)
    assert fs.find("runs") == ["runs/7/model.pt"]
    fs.rm("runs", recursive=True)
    assert not fs.exists("runs")


def test_a_file_that_is_too_large_is_refused_at_the_beginning(
    fs: KVFileSystem, tmp_path: Path
) -> None:
    huge = tmp_path / "huge"
    with huge.open("wb") as file:
        file.truncate(SIZE_BYTES_MAX + 1)
    with pytest.raises(ValueTooLarge, match="nothing was written"):
        fs.put_file(str(huge), "huge")
    assert not fs.exists("huge")


def test_files_follow_a_change_of_the_environment(
    fs: KVFileSystem, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVSTORE_URL", "kv://127.0.0.1:1")
    earlier = fsspec.filesystem("kv")
    monkeypatch.setenv("KVSTORE_URL", url)
    assert fsspec.filesystem("kv") is not earlier
    with fsspec.open("kv://a", "wb") as file:
        file.write(b"here")
    assert fs.cat_file("a") == b"here"


def test_details_tell_whether_a_file_has_changed(fs: KVFileSystem) -> None:
    def details() -> list[Any]:
        info = fs.info("a")
        assert info == fs.ls("", detail=True)[0] == fs.find("a", detail=True)["a"]
        return [info["ETag"], info["version"], fs.ukey("a"), fs.checksum("a")]

    fs.pipe("a", b"1")
    before = details()
    assert before == details()
    fs.pipe("a", b"2")
    assert not set(before) & set(details())


def test_the_time_of_a_file_grows_by_whole_seconds_with_each_write(fs: KVFileSystem) -> None:
    """Caches keep what has an old time, and some of them round it down to seconds."""
    times = []
    for content in (b"1", b"2", b"3" * (PART_BYTES + 1)):
        fs.pipe("a/b", content)
        times.append(fs.modified("a/b"))
        assert times[-1] == fs.modified("a/b")
    first, second, third = (int(time.timestamp()) for time in times)
    assert first < second < third
    with pytest.raises(FileNotFoundError):
        fs.modified("missing")
    with pytest.raises(IsADirectoryError):
        fs.modified("a")


def test_listings_have_files_and_folders(fs: KVFileSystem) -> None:
    """As a base class lists them, which asks once for each folder."""
    fs.pipe({"top/a": b"", "top/b/c": b"", "top/b/d/e": b"", "top/b": b"both", "topmost": b""})
    fs.client.put_many({"top/number": 1, "top//odd": b"", "top/odd/": b"", "/top/x": b""})
    assert fs.ls("top", detail=False) == ["top/a", "top/b"]
    assert [(row["name"], row["type"]) for row in fs.ls("top")] == [
        ("top/a", "file"),
        ("top/b", "file"),
        ("top/b", "directory"),
    ]
    for depth in (None, 1, 2, 3):
        for withdirs in (False, True):
            options = {"maxdepth": depth, "withdirs": withdirs}
            assert fs.find("top", **options) == AbstractFileSystem.find(fs, "top", **options)
    assert fs.glob("top/**/e") == ["top/b/d/e"]
    assert fs.find("top/a") == ["top/a"]
    assert fs.du("top") == 4
    with pytest.raises(FileNotFoundError):
        fs.ls("to")


def test_listings_read_no_values(fs: KVFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes, usual = [], file_listing._listed

    def listed(name: str, record: bytes) -> file_listing.Listed:
        sizes.append(len(record))
        return usual(name, record)

    monkeypatch.setattr(file_listing, "_listed", listed)
    wanted = {"d/0": 0, "d/200": 200, "d/300": 300, "d/99999": 99_999, "d/part": PART_BYTES + 1}
    fs.pipe({name: bytes(size) for name, size in wanted.items()})
    fs.client.put("d/typed", b"1234", content_type="x/" + 200 * "y", ttl=99)
    assert {row["name"]: row["size"] for row in fs.ls("d")} == {**wanted, "d/typed": 4}
    assert fs.size("d/99999") == 99_999
    assert len(sizes) == 7
    assert max(sizes) <= HEAD_BYTES_MAX


def test_a_missing_file_costs_few_questions(
    fs: KVFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One for a file of that name, one for a folder."""
    fs.pipe("e/f", b"")
    core, asked = fs.client._core, []
    execute = core.execute

    def counted(ops: list[Any], *args: Any, **options: Any) -> Any:
        asked.extend(ops)
        return execute(ops, *args, **options)

    monkeypatch.setattr(core, "execute", counted)
    monkeypatch.setattr(core, "first_attempt", lambda *_: None)  # it bypasses `execute`
    assert not fs.exists("d")
    assert not fs.exists("e/g")
    assert len(asked) <= 4
    assert fs.exists("e")


def test_an_outage_does_not_mean_that_a_file_is_missing(url: str) -> None:
    files = KVFileSystem(cluster=url, skip_instance_cache=True)
    files.client.close()
    for ask in (files.exists, files.isfile, files.isdir, files.ls, files.rm):
        with pytest.raises(ClientClosed):
            ask("f")


def test_removing_says_what_is_not_there(fs: KVFileSystem) -> None:
    fs.pipe({"d/a": b"", "d/b": b"", "d/c/e": b""})
    fs.client.put("d/number", 1)
    for missing in ("x", "d", "d/number", ["d/a", "x"], "x*"):
        with pytest.raises(FileNotFoundError):
            fs.rm(missing)
    with pytest.raises(FileNotFoundError):
        fs.rm("x", recursive=True)
    fs.rm("d/a")
    fs.rm("d/*")
    assert fs.find("d") == ["d/c/e"]
    fs.rm("d", recursive=True)
    assert not fs.find("")
    assert fs.client.get("d/number") == 1


@pytest.mark.parametrize("size", [9, PART_BYTES + 9])
def test_slices_are_those_of_bytes(fs: KVFileSystem, size: int) -> None:
    data = os.urandom(size)
    fs.pipe("f", data)
    ends = [None, 0, 5, -3, size - 1, size + 5, -size - 5]
    pairs = [(start, end) for start in ends for end in ends]
    wanted = [data[start:end] for start, end in pairs]
    assert [fs.cat_file("f", *pair) for pair in pairs] == wanted
    starts, stops = map(list, zip(*pairs, strict=True))
    assert fs.cat_ranges(["f"] * len(pairs), starts, stops) == wanted
    found = fs.cat_ranges(["f", "missing"], 1, 3)
    assert found[0] == data[1:3]
    assert isinstance(found[1], FileNotFoundError)
    assert fs.read_block("f", 2, 4) == data[2:6]
    assert fs.tail("f", 4) == data[-4:]


@pytest.mark.parametrize("compression", [name for name in available_compressions() if name])
def test_compressed_files_are_whole_or_not_there(fs: KVFileSystem, compression: str) -> None:
    with fs.open("c", "wb", compression=compression) as file:
        file.write(b"old" * 999)
    with pytest.raises(ConnectionError), fs.open("c", "w", compression=compression) as text:
        raise ConnectionError(text.write("half"))
    url = fs.storage_options["cluster"]
    with (
        pytest.raises(ConnectionError),
        fsspec.open("kv://c", "w", compression, cluster=url) as text,
    ):
        raise ConnectionError(text.write("half"))
    with fs.open("c", compression=compression) as file:
        assert file.read() == b"old" * 999


@pytest.mark.parametrize("encoding", ["latin-1", "utf-8-sig", "utf-16", "utf-32"])
def test_text_comes_back(fs: KVFileSystem, encoding: str) -> None:
    fs.write_text("t", "ä\nb", encoding=encoding)
    assert fs.cat("t") == "ä\nb".encode(encoding)
    assert fs.read_text("t", encoding=encoding) == "ä\nb"
    with fs.open("t.gz", "w", encoding=encoding, compression="infer") as file:
        file.write("ä\nb")
    with fs.open("t.gz", "r", encoding=encoding, compression="infer") as file:
        assert file.read() == "ä\nb"


def test_a_folder_is_read_with_all_its_files(fs: KVFileSystem) -> None:
    files = {"data/a": b"1", "data/below/b": b"2"}
    fs.pipe(files)
    assert fs.cat("data", recursive=True) == files
    with pytest.raises(FileNotFoundError):
        fs.cat("absent", recursive=True)


def test_a_transaction_shows_its_files_at_the_end(fs: KVFileSystem) -> None:
    large = os.urandom(9 * PART_BYTES)
    fs.pipe("old", b"old")
    with fs.transaction:
        fs.pipe("old", b"new")
        with fs.open("text", "w") as text:
            text.write("text")
        with fs.open("large", "wb") as file:
            file.write(large)
        with pytest.raises(ConnectionError), fs.open("half", "w") as text:
            raise ConnectionError(text.write("half"))
        assert fs.find("") == ["old"]
        assert fs.cat("old") == b"old"
    assert fs.cat(["old", "text", "large"]) == {"old": b"new", "text": b"text", "large": large}
    assert not fs.exists("half")
    with suppress(ZeroDivisionError), fs.transaction:
        fs.pipe({"old": b"newer", "large": b"newer"})
        raise ZeroDivisionError
    assert fs.cat("old") == b"new"
    fs.pipe("old", b"after the transaction")
    assert fs.cat("old") == b"after the transaction"


@pytest.mark.parametrize("size", [0, 10, PART_BYTES - 1, PART_BYTES + 1])
def test_a_log_grows_by_appending(fs: KVFileSystem, size: int) -> None:
    old = os.urandom(size)
    if size:
        fs.client.put("log", old, content_type="text/plain", ttl=3_600)
    before = fs.client.get_entry("log") if size else None
    with fs.open("log", "ab") as file:
        assert file.tell() == size
        file.write(b"one\n")
    with fs.open("log", "a") as text:
        text.write("two\n")
    assert fs.cat("log") == old + b"one\ntwo\n"
    if before:
        after = fs.client.get_entry("log")
        assert (after.content_type, after.expires_at) == (before.content_type, before.expires_at)


def test_no_program_appends_to_what_it_has_not_seen(fs: KVFileSystem) -> None:
    for name in ("new", "old"):
        if name == "old":
            fs.pipe(name, b"1")
        file = fs.open(name, "ab")
        file.write(b"lost")
        fs.pipe(name, b"2")
        with pytest.raises(VersionConflict, match=name):
            file.close()
        assert fs.cat(name) == b"2"


def test_what_a_key_cannot_do_is_refused(fs: KVFileSystem) -> None:
    fs.pipe("f", b"1")
    for refused in (
        lambda: fs.open("f", "r+b"),
        lambda: fs.created("f"),
        lambda: fs.touch("f", truncate=False),
    ):
        with pytest.raises(UnsupportedOperation):
            refused()
    with pytest.raises(FileExistsError):
        fs.pipe_file("f", b"2", mode="create")
    with pytest.raises(BadRequest, match="one of them"):
        KVFileSystem(cluster="kv://a", url="kv://b")
    assert fs.cat("f") == b"1"
    fs.touch("new", truncate=False)
    fs.touch("f")
    assert fs.cat(["f", "new"]) == {"f": b"", "new": b""}


def test_a_key_does_not_lead_out_of_the_folder_of_a_download(url: str, tmp_path: Path) -> None:
    files = KVFileSystem(url)
    files.pipe_file("download/../outside", b"1")
    with pytest.raises(ValueError, match="outside"):
        files.get("download/", f"{tmp_path}/inside/", recursive=True)
    with pytest.raises(
        ValueError, match="name a local file"
    ):  # as older releases of fsspec call it
        files.get_file("download/../outside", f"{tmp_path}/inside/../outside")
    assert not (tmp_path / "outside").exists()
    files.get_file("download/../outside", str(tmp_path / "named"))
    assert (tmp_path / "named").read_bytes() == b"1"
    files.rm_file("download/../outside")


def test_many_small_files_take_few_requests(
    fs: KVFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    contents = {f"set/{number % 2}/{number}": bytes(number) for number in range(40)}
    opened, usual = [], type(fs.client).open
    monkeypatch.setattr(
        type(fs.client),
        "open",
        lambda *given, **more: opened.append(given[1]) or usual(*given, **more),
    )
    fs.pipe(contents)
    assert fs.cat([*contents]) == contents
    assert fs.cat_ranges([*contents], 0, 3) == [content[:3] for content in contents.values()]
    fs.get("set/", f"{tmp_path}/", recursive=True)
    fs.put(f"{tmp_path}/", "copy/set/", recursive=True, callback=(progress := fsspec.Callback()))
    assert fs.cat("copy/set/*/*") == {f"copy/{name}": each for name, each in contents.items()}
    assert progress.value == progress.size
    assert opened == []


def test_each_of_many_files_has_its_own_content_or_error(fs: KVFileSystem) -> None:
    contents = {"a": b"a", "large": bytes(PART_BYTES + 1), "view": memoryview(b"v"), "z": b""}
    fs.pipe(contents)
    fs.client.put("number", 1)
    names = [*contents, "missing", "number"]
    assert fs.cat(names, on_error="omit") == contents
    found = fs.cat(names, on_error="return", start=-1)
    assert (type(found["missing"]), type(found["number"])) == (FileNotFoundError, WrongType)
    assert found["large"] == b"\0"
    with pytest.raises(FileNotFoundError):
        fs.cat(names)


@pytest.mark.parametrize("root", ["", "/", "kv://", "kv:///", ["d", ""]])
def test_an_empty_path_does_not_delete_all_files(fs: KVFileSystem, root: str | list[str]) -> None:
    fs.pipe({"d/a": b"1", "b": b"2"})
    with pytest.raises(BadRequest, match=r"rm\('\*', recursive=True\)"):
        fs.rm(root, recursive=True)
    assert fs.cat(["d/a", "b"]) == {"d/a": b"1", "b": b"2"}
    fs.rm("*", recursive=True)
    assert fs.find("") == []
