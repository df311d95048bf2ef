"""Keys as files: whatever happens to a writer, a key holds a whole value."""

import array
import csv
import gc
import gzip
import io
import os
import pickle
import zipfile
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Client
from kvstore.cluster import large_values
from kvstore.cluster.large_values import PART_BYTES, part_key
from kvstore.errors import BadRequest, ValueReplaced
from kvstore.node import garbage_collection
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import PART_ROW, prefix_end
from tests.support.node_harness import running
from tests.support.waiting import wait_for

OLD = b"old and whole"


@contextmanager
def in_generator(file: Any) -> Iterator[Any]:
    try:
        yield file
    finally:
        file.close()


WRAPPERS: dict[str, Callable[[Any], Any]] = {
    "nothing": lambda file: file,
    "text": lambda file: io.TextIOWrapper(file, write_through=True),
    "buffer": io.BufferedWriter,
    "closing": closing,
    "generator": in_generator,
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("error", [ConnectionError, KeyboardInterrupt, SystemExit])
def test_a_writer_that_raises_leaves_the_value(
    db: Client, wrapper: str, error: type[BaseException]
) -> None:
    db.put("raises", OLD)

    def write() -> None:
        with WRAPPERS[wrapper](db.open("raises", "wb")) as file:
            file.write("half" if wrapper == "text" else b"half")
            raise error("the source is gone")

    with pytest.raises(error, match="is gone"):
        write()
    assert db.get("raises") == OLD


def test_closing_in_a_finally_block_leaves_the_value(db: Client) -> None:
    db.put("finally", OLD)

    def write() -> None:
        file = db.open("finally", "wb")
        try:
            file.write(b"half")
            raise ConnectionError
        finally:
            file.close()

    with pytest.raises(ConnectionError) as raised:
        write()
    assert "'finally' was left as it was" in raised.value.__notes__[0]
    assert db.get("finally") == OLD


async def test_the_asyncio_file_leaves_the_value_too() -> None:
    async with (
        running() as node,
        kvstore.connect_async(f"kv://127.0.0.1:{node.port}", timeout=60) as db,
    ):
        await db.put("finally", OLD)

        async def write() -> None:
            file = await db.open("finally", "wb")
            try:
                await file.write(array.array("d", [1.0]))
                raise ConnectionError("the source is gone")
            finally:
                await file.close()

        with pytest.raises(ConnectionError, match="is gone"):
            await write()
        assert await db.get("finally") == OLD


def test_an_earlier_exception_does_not_stop_a_writer(db: Client) -> None:
    try:
        raise KeyError
    except KeyError:
        with io.TextIOWrapper(db.open("while handling", "wb")) as file:
            file.write("whole")
            with suppress(ValueError):
                int("none")
    assert db.get("while handling") == b"whole"


@pytest.mark.parametrize("wrapper", ["nothing", "text", "buffer"])
def test_a_file_that_nobody_closes_leaves_the_value(db: Client, wrapper: str) -> None:
    db.put("forgotten", OLD)
    file = WRAPPERS[wrapper](db.open("forgotten", "wb"))
    file.write("half" if wrapper == "text" else b"half")
    del file
    gc.collect()
    assert db.get("forgotten") == OLD


def test_whatever_has_bytes_is_written(db: Client) -> None:
    numbers = array.array("d", [1.0, 2.0])
    every_second = memoryview(bytes(range(10)))[::2]
    square = memoryview(bytes(range(4))).cast("B", (2, 2))
    buffers = [numbers, pickle.PickleBuffer(b"pickle"), every_second, square, b"", bytearray(b"x")]
    with db.open("buffers", "wb", sha256=True) as file:
        sizes = [file.write(buffer) for buffer in buffers]
    assert sizes == [16, 6, 5, 4, 0, 1]
    assert db.get("buffers") == b"".join(memoryview(each).tobytes() for each in buffers)
    with db.open("buffers", "wb") as file, pytest.raises(BadRequest, match="binary mode"):
        file.write("text")  # type: ignore[arg-type]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_text_begins_with_the_mark_of_its_encoding(db: Client, encoding: str) -> None:
    with io.TextIOWrapper(db.open("text", "wb"), encoding) as file:
        csv.writer(file).writerows([["ä"], ["b"]])
    assert db.get("text") == "ä\r\nb\r\n".encode(encoding)


def test_archives_are_written_without_seeking(db: Client) -> None:
    with db.open("archive", "wb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("name", b"content" * 99_999)
    with db.open("archive") as file, zipfile.ZipFile(file) as archive:
        assert archive.testzip() is None
    with db.open("archive", "wb") as file, gzip.open(file, "wb") as packed:
        packed.write(b"content")
    assert gzip.decompress(db.get("archive")) == b"content"


@pytest.mark.parametrize("size", [0, 10, PART_BYTES + 10])
def test_a_reader_knows_its_size(db: Client, size: int) -> None:
    db.put("sized", bytes(size))
    with db.open("sized") as file:
        assert file.size == size


@pytest.mark.long
def test_a_reader_that_goes_on_keeps_its_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another reader does not go on: it loses its version, and learns why."""
    monkeypatch.setattr(large_values, "READERS_MS", 500)
    monkeypatch.setattr(garbage_collection, "ROUND_S", 0.2)
    monkeypatch.setattr(garbage_collection, "EXISTENCE_CACHE_S", 0.1)
    monkeypatch.setattr("kvstore.client.large_values.downloads.REPLACEMENT_CHECK_S", 0.05)
    data = os.urandom(3 * PART_BYTES)
    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        db.put_many({"reads on": data, "pauses": data})
        going, pausing = db.open("reads on"), db.open("pauses")
        db.put_many({"reads on": b"new", "pauses": b"new"})

        def reads_while_the_other_is_lost() -> bool:
            for part in (0, 2):  # never the part that was fetched last
                going.seek(part * PART_BYTES)
                assert going.read(9) == data[part * PART_BYTES :][:9]
            return not parts_of(db, pausing)

        wait_for(reads_while_the_other_is_lost, "the parts of the other version are gone")
        going.seek(0)
        assert going.read() == data
        with pytest.raises(ValueReplaced, match=r"'pauses': .* was replaced"):
            pausing.read()
        going.close()
        assert db.get("reads on") == db.get("pauses") == b"new"


def parts_of(db: Client, file: Any) -> list[bytes]:
    """Return the stored parts of the version that a file reads."""
    engine = db._driver.transport._node.engine  # type: ignore[attr-defined]
    upload = file.raw._reading.content._manifest.upload
    first = part_key(upload, 0)[:-8]
    rows = engine.scan(Table.META, PART_ROW, prefix_end(PART_ROW), limit=1_000)
    return [key for key, _ in rows if first in key]
