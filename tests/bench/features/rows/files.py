"""Large values, and keys as files."""

from random import randbytes
from typing import Any, Final

import fsspec

from kvstore import Client
from tests.bench.features.clients import Command, Http
from tests.bench.features.peers import Files
from tests.bench.features.stores import COMMAND, FILES, HTTP, OURS, PYTHON
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

FILE_ROWS: Final = Subject("files")

MB: Final = 1_000_000
BLOCK: Final = 4_096
_BINARY: Final = {"Content-Type": "application/octet-stream"}


def small_files(t: Trial) -> dict[str, bytes]:
    """Return the names and contents of `size` files."""
    return {f"{number:06}.bin": randbytes(BLOCK) for number in range(t.size)}


def _stored(t: Trial) -> tuple[str, bytes]:
    """Return a key with a value of `size` MB, which rows share and only read."""
    key = f"shared{t.size}"
    if t.direct.get_entry(key) is None:
        t.direct.put(key, randbytes(t.size * MB))
    return key, t.direct.get(key)


def _file(t: Trial) -> bytes:
    (t.folder / "file").write_bytes(content := randbytes(t.size * MB))
    return content


@FILE_ROWS.row("write a value of {} MB", 1, *OURS)
def write(db: Client, t: Trial) -> None:
    content = randbytes(t.size * MB)
    t.time(lambda: db.put(t.name, content))
    t.expect(db.get(t.name), content)


@FILE_ROWS.also(HTTP)
def write_over_http(db: Http, t: Trial) -> None:
    content = randbytes(t.size * MB)
    t.time(lambda: db.request("PUT", db.path(t.name), content, **_BINARY))
    t.expect(t.direct.get(t.name), content)


@FILE_ROWS.also(COMMAND)
def write_by_command(db: Command, t: Trial) -> None:
    content = _file(t)
    t.time(lambda: db.run("cp", t.folder / "file", f"kv://{t.name}"))
    t.expect(t.direct.get(t.name), content)


@FILE_ROWS.also(FILES)
def write_file(files: Files, t: Trial) -> None:
    contents = {"file": randbytes(t.size * MB)}
    t.time(lambda: files.write(t.folder, contents))
    t.expect(files.read(t.folder), contents)


@FILE_ROWS.row("read a value of {} MB", 1, *OURS)
def read(db: Client, t: Trial) -> None:
    key, content = _stored(t)
    t.expect((t.time(lambda: db.get(key)), len(content)), (content, t.size * MB))


@FILE_ROWS.also(HTTP)
def read_over_http(db: Http, t: Trial) -> None:
    key, content = _stored(t)
    t.expect(t.time(lambda: db.request("GET", db.path(key))), content)


@FILE_ROWS.also(COMMAND)
def read_by_command(db: Command, t: Trial) -> None:
    key, content = _stored(t)
    t.time(lambda: db.run("cp", f"kv://{key}", t.folder / f"{t.calls}"))
    t.expect((t.folder / "0").read_bytes(), content)


@FILE_ROWS.also(FILES)
def read_file(files: Files, t: Trial) -> None:
    content = _file(t)
    t.expect(t.time((t.folder / "file").read_bytes), content)


def _read_middle(t: Trial, opening: Any, content: bytes) -> None:
    def read() -> Any:
        with opening() as file:
            file.seek(len(content) // 2)
            return file.read(BLOCK)

    t.expect(t.time(read), content[len(content) // 2 :][:BLOCK])


@FILE_ROWS.row("read 4 KiB of {} MB", 1, *OURS)
def read_range(db: Client, t: Trial) -> None:
    key, content = _stored(t)
    _read_middle(t, lambda: db.open(key), content)


@FILE_ROWS.also(HTTP)
def read_range_over_http(db: Http, t: Trial) -> None:
    key, content = _stored(t)
    first = len(content) // 2
    wanted = f"bytes={first}-{first + BLOCK - 1}"
    t.expect(t.time(lambda: db.request("GET", db.path(key), Range=wanted)), content[first:][:BLOCK])


@FILE_ROWS.also(FILES)
def read_range_of_file(files: Files, t: Trial) -> None:
    _read_middle(t, lambda: (t.folder / "file").open("rb"), _file(t))


def _append(t: Trial, opening: Any) -> None:
    def append() -> None:
        with opening() as file:
            file.write(bytes(BLOCK))

    t.time(append)


@FILE_ROWS.row("append 4 KiB to {} MB", 1, *OURS)
def append(db: Client, t: Trial) -> None:
    db.put(t.name, content := randbytes(t.size * MB))
    _append(t, lambda: db.open(t.name, "ab"))
    t.expect(db.get(t.name), content + bytes(BLOCK * t.calls))


@FILE_ROWS.also(FILES)
def append_to_file(files: Files, t: Trial) -> None:
    files.write(t.folder, {"file": (content := randbytes(t.size * MB))})
    _append(t, lambda: files.open(t.folder / "file", "ab"))
    t.expect(files.read(t.folder), {"file": content + bytes(BLOCK * t.calls)})


def _filesystem(db: Client | Files, t: Trial) -> tuple[Any, str]:
    """Return a file system of fsspec, and the path of a folder in it."""
    if isinstance(db, Files):
        return fsspec.filesystem("file", auto_mkdir=True), str(t.folder / "stored")
    return fsspec.filesystem("kv", cluster=t.url), t.name


def _with_files(db: Client | Files, t: Trial) -> tuple[Any, str, dict[str, bytes]]:
    filesystem, folder = _filesystem(db, t)
    contents = {f"{folder}/{name}": content for name, content in small_files(t).items()}
    (filesystem.pipe if isinstance(db, Files) else t.fill)(contents)
    return filesystem, folder, contents


@FILE_ROWS.row("upload a folder of {} files", 10, PYTHON)
def upload(db: Client, t: Trial) -> None:
    filesystem, folder = _filesystem(db, t)
    _upload(t, lambda: filesystem.put(f"{t.folder}/", f"{folder}/{t.calls}", recursive=True))


@FILE_ROWS.also(COMMAND)
def upload_by_command(db: Command, t: Trial) -> None:
    _upload(t, lambda: db.run("cp", "-r", t.folder, f"kv://{t.name}/{t.calls}/"))


def _upload(t: Trial, call: Any) -> None:
    for name, content in (contents := small_files(t)).items():
        (t.folder / name).write_bytes(content)
    t.time(call)
    t.expect({key[-10:]: value for key, value in t.direct.scan(f"{t.name}/0/")}, contents)


@FILE_ROWS.also(FILES)
def copy_folder(files: Files, t: Trial) -> None:
    files.write(t.folder / "source", contents := small_files(t))
    t.time(lambda: files.write(t.folder / f"{t.calls}", files.read(t.folder / "source")))
    t.expect(files.read(t.folder / "0"), contents)


@FILE_ROWS.row("download a folder of {} files", 30, PYTHON, FILES)
def download(db: Client | Files, t: Trial) -> None:
    filesystem, folder, contents = _with_files(db, t)
    t.time(lambda: filesystem.get(f"{folder}/", f"{t.folder}/{t.calls}", recursive=True))
    t.expect(sorted(Files.read(t.folder / "0").values()), sorted(contents.values()))


@FILE_ROWS.also(COMMAND)
def download_by_command(db: Command, t: Trial) -> None:
    _, folder, contents = _with_files(t.direct, t)
    t.time(lambda: db.run("cp", "-r", f"kv://{folder}/", t.folder / f"{t.calls}"))
    t.expect(sorted(Files.read(t.folder / "0").values()), sorted(contents.values()))


@FILE_ROWS.row("fsspec: read {} files", 10, PYTHON, FILES)
def cat(db: Client | Files, t: Trial) -> None:
    filesystem, _, contents = _with_files(db, t)
    t.expect(t.time(lambda: filesystem.cat([*contents])), contents)


@FILE_ROWS.row("fsspec: list {} files", 10, PYTHON, FILES)
def ls(db: Client | Files, t: Trial) -> None:
    filesystem, folder, contents = _with_files(db, t)
    listed = t.time(lambda: filesystem.ls(folder, detail=True))
    t.expect({entry["name"]: entry["size"] for entry in listed}, dict.fromkeys(contents, BLOCK))


@FILE_ROWS.row("fsspec: glob {} files", 10, PYTHON, FILES)
def glob(db: Client | Files, t: Trial) -> None:
    filesystem, folder, contents = _with_files(db, t)
    t.expect(t.time(lambda: filesystem.glob(f"{folder}/**/*.bin")), [*contents])


@FILE_ROWS.row("fsspec: remove a folder of {} files", 10, PYTHON, FILES)
def remove(db: Client | Files, t: Trial) -> None:
    filesystem, folder = _filesystem(db, t)
    t.time(lambda: filesystem.rm(folder, recursive=True), before=lambda: _with_files(db, t))
    t.expect(filesystem.exists(folder), False)
