"""The model registry. The alternative copies the files into a folder, and hashes none of them."""

from collections.abc import Callable
from pathlib import Path
from random import randbytes
from typing import Final

from kvstore import Client
from kvstore.models import Registry
from tests.bench.features.clients import Command
from tests.bench.features.peers import Files
from tests.bench.features.rows.files import MB, small_files
from tests.bench.features.stores import COMMAND, FILES, OURS
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

MODELS: Final = Subject("models")

Store = Client | Command | Files
STORES: Final = (*OURS, COMMAND, FILES)


def _large_file(t: Trial) -> dict[str, bytes]:
    return {"weights.data": randbytes(t.size * MB)}


def _write(folder: Path, contents: dict[str, bytes]) -> dict[str, bytes]:
    folder.mkdir(exist_ok=True)
    for name, content in contents.items():
        (folder / name).write_bytes(content)
    return contents


def _publish(db: Store, t: Trial, name: str) -> None:
    """Publish the folder ``out`` as a model."""
    if isinstance(db, Client):
        Registry(db, cache=t.folder / "cache").publish(name, t.folder / "out")
    elif isinstance(db, Command):
        db.run("models", "publish", name, t.folder / "out")
    else:
        db.write(t.folder / name, db.read(t.folder / "out"))


def _download(db: Store, t: Trial, name: str, to: Path) -> Path:
    if isinstance(db, Client):
        Registry(db, cache=to.with_suffix(".cache")).download(name, 1, to=to)
    elif isinstance(db, Command):
        db.run("models", "download", name, 1, "--to", to)
    else:
        db.write(to, db.read(t.folder / name))
    return to


def _files_of(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob("[!.]*")}


def _time_publishing(db: Store, t: Trial, make: Callable[[Trial], dict[str, bytes]]) -> None:
    contents = _write(t.folder / "out", make(t))
    t.time(lambda: _publish(db, t, f"{t.name}-{t.calls}"))
    t.expect(_files_of(_download(t.direct, t, f"{t.name}-0", t.folder / "copy")), contents)


def _time_downloading(db: Store, t: Trial, make: Callable[[Trial], dict[str, bytes]]) -> None:
    contents = _write(t.folder / "out", make(t))
    _publish(t.direct, t, t.name)
    t.expect(_files_of(t.time(lambda: _download(db, t, t.name, t.folder / f"{t.calls}"))), contents)


@MODELS.row("publish a model of {} MB", 1, *STORES)
def publish_large(db: Store, t: Trial) -> None:
    _time_publishing(db, t, _large_file)


@MODELS.row("download a model of {} MB", 1, *STORES)
def download_large(db: Store, t: Trial) -> None:
    _time_downloading(db, t, _large_file)


@MODELS.row("publish a model of {} files", 5, *STORES)
def publish_many(db: Store, t: Trial) -> None:
    _time_publishing(db, t, small_files)


@MODELS.row("download a model of {} files", 5, *STORES)
def download_many(db: Store, t: Trial) -> None:
    _time_downloading(db, t, small_files)


@MODELS.row("promote one of {} revisions", 2, *OURS)
def promote(db: Client, t: Trial) -> None:
    models = Registry(db, cache=t.folder)
    for number in range(t.size):
        models.publish(t.name, {"weights.data": b"%d" % number})
    promoted = t.time(lambda: models.promote(t.name, 1 + t.calls % 2))
    t.expect(models.current(t.name), promoted)
