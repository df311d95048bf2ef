"""Values over 1 MiB, written and read by both clients against real nodes."""

import io
import os
import shutil
import zipfile
from collections.abc import AsyncIterator
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Client, LargeValue, VersionConflict
from kvstore.client import ClientCore, InProcessTransport, flows
from kvstore.client.async_driver import AsyncDriver
from kvstore.client.exchange import Flow
from kvstore.client.large_values import uploads
from kvstore.client.large_values.uploads import WINDOW_PARTS, WINDOW_PARTS_MAX
from kvstore.client.lowlevel import plan_parallel_uploads
from kvstore.client.transport.in_process import IN_PROCESS
from kvstore.cluster.large_values import HIDDEN, PART_BYTES, manifest_of, part_key, upload_id
from kvstore.cluster.operations import Delete, Found
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import BadRequest, Unavailable
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import PART_ROW, PREFIX_BYTES
from tests.support.cluster_harness import running_cluster

SIZE = 2 * PART_BYTES + 12_345
DATA = os.urandom(SIZE)


def test_bytes_of_any_length_come_back(db: Client) -> None:
    for size in (PART_BYTES, PART_BYTES + 1, 2 * PART_BYTES, SIZE):
        version = db.put("model", DATA[:size])
        assert db.get("model") == DATA[:size]
        entry = db.get_entry("model")
        assert entry is not None
        assert entry.version == version
    assert entry.value == LargeValue(SIZE, "")


@pytest.mark.parametrize("size", [0, 10, SIZE])
def test_a_file_and_an_iterator_are_values(db: Client, size: int) -> None:
    data = DATA[:size]
    db.put("file", io.BytesIO(data))
    assert db.get("file") == data
    db.put("iterator", (data[at : at + 99_999] for at in range(0, size, 99_999)))
    assert db.get("iterator") == data


def test_conditions_hold_for_large_values(db: Client) -> None:
    first = db.put("condition", DATA)
    with pytest.raises(VersionConflict) as conflict:
        db.put("condition", DATA, if_absent=True)
    assert conflict.value.current == first
    second = db.put("condition", DATA[1:], if_version=first)
    with pytest.raises(VersionConflict):
        db.put("condition", DATA, if_version=first)
    assert db.get("condition") == DATA[1:]
    assert db.delete("condition", if_version=second)
    assert db.get("condition") is None


def test_large_and_small_values_replace_each_other(db: Client) -> None:
    db.put("either", DATA)
    db.put("either", {"small": 1})
    assert db.get("either") == {"small": 1}
    db.put("either", DATA)
    assert db.get_many(["either"]) == {"either": DATA}
    assert db.update("either", lambda data: data[:10]) == DATA[:10]


def test_a_digest_is_stored_on_request(db: Client) -> None:
    with db.open("digest", "wb", sha256=True) as file:
        file.write(DATA)
    entry = db.get_entry("digest")
    assert entry is not None
    assert entry.value == LargeValue(SIZE, sha256(DATA).hexdigest())


def test_many_keys_may_have_large_values(db: Client) -> None:
    db.put_many({"many:1": DATA, "many:2": 2, "many:3": DATA[1:]})
    assert db.get_many(["many:1", "many:2", "many:3"]) == {
        "many:1": DATA,
        "many:2": 2,
        "many:3": DATA[1:],
    }


def test_a_file_can_be_read_from_any_position(db: Client) -> None:
    db.put("file", DATA)
    with db.open("file", "rb") as file:
        for at in (0, PART_BYTES - 3, 2 * PART_BYTES, SIZE - 5):
            file.seek(at)
            assert file.read(10) == DATA[at : at + 10]
        file.seek(-7, io.SEEK_END)
        assert file.read() == DATA[-7:]
        assert file.read() == b""


@pytest.mark.parametrize("size", [-1, 1_000, 99_999, 2 * PART_BYTES])
def test_sequential_reading_fetches_each_part_once(
    db: Client, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    db.put("file", DATA)
    execute, fetched = db._core.execute, []

    def counted(ops: list[Any], *args: Any, **options: Any) -> Any:
        fetched.extend(op.key for op in ops)
        return execute(ops, *args, **options)

    with db.open("file") as file:
        monkeypatch.setattr(db._core, "execute", counted)
        assert b"".join(iter(lambda: file.read(size), b"")) == DATA
    assert len(fetched) == len(set(fetched)) == 3


def test_a_file_that_is_written_appears_when_it_is_closed(db: Client) -> None:
    with db.open("archive", "xb") as file, zipfile.ZipFile(file, "w") as archive:
        archive.writestr("weights", DATA)
        assert db.get("archive") is None
    with db.open("archive") as file, zipfile.ZipFile(file) as archive:
        assert archive.read("weights") == DATA
    with pytest.raises(FileExistsError):
        db.open("archive", "xb")


def test_an_error_while_writing_leaves_the_key_as_it_was(db: Client) -> None:
    db.put("kept", 1)
    with suppress(ZeroDivisionError), db.open("kept", "wb") as file:
        shutil.copyfileobj(io.BytesIO(DATA * 5), file)
        raise ZeroDivisionError
    with pytest.raises(BadRequest, match="binary mode"):
        db.put("kept", io.StringIO("text"))
    file = db.open("kept", "wb")
    file.write(b"half")
    del file
    assert db.get("kept") == 1


def test_scans_return_only_size_and_version_of_large_values(db: Client) -> None:
    version = db.put("scanned:large", DATA)
    db.put("scanned:small", 2)
    assert dict(db.scan("scanned:")) == {
        "scanned:large": LargeValue(SIZE, ""),
        "scanned:small": 2,
    }
    page = db.scan_page("scanned:large")
    assert page.entries[0].version == version
    assert not [key for key, _ in db.scan() if isinstance(key, bytes)]


def test_a_watch_reports_the_size_of_a_large_value(db: Client) -> None:
    with db.watch("watched") as watch:
        version = db.put("watched", DATA)
        event = next(iter(watch))
    assert (event.key, event.value, event.version) == ("watched", LargeValue(SIZE, ""), version)


def test_clients_cannot_access_hidden_keys(db: Client) -> None:
    with pytest.raises(BadRequest, match="store itself"):
        db.get(HIDDEN + b"p")
    db.put(b"\0", 1)
    assert db.get(b"\0") == 1


def test_a_mapping_returns_the_bytes_of_large_values(db: Client) -> None:
    models = db.mapping("mapped:")
    models["a"] = DATA
    assert models["a"] == models.setdefault("a", 1) == DATA
    assert dict(models.items()) == {"a": DATA}
    assert list(models.values()) == [DATA]
    assert models.pop("a") == DATA
    models["b"] = DATA
    assert models.popitem() == ("b", DATA)
    assert not models


def test_a_replica_that_is_behind_does_not_stop_a_read(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    db.put("behind", DATA)
    core, run, read = db._core, db._driver.run, flows._read
    old = run(flows.find(core, core.now() + 60, "behind"))
    manifest = manifest_of(old)
    assert manifest is not None
    db.put("behind", "new")
    part = part_key(manifest.upload, 0)
    slot = slot_of(part, core.table.slot_count)
    run(core.execute([Delete(part)], [slot], core.now() + 60))

    def read_behind(core: ClientCore, deadline: float, key: str, consistency: str) -> Flow[Any]:
        if consistency == "eventual":
            return Found(old)
        return (yield from read(core, deadline, key, consistency))

    monkeypatch.setattr(flows, "_read", read_behind)
    assert db.get("behind", consistency="eventual") == "new"


async def test_the_asyncio_client_writes_and_reads_large_values(tmp_path: Path) -> None:
    async def pieces() -> AsyncIterator[bytes]:
        for at in range(0, SIZE, 99_999):
            yield DATA[at : at + 99_999]

    async with running_cluster(tmp_path, "", "", "") as cluster:
        db = kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=60)
        async with db:
            for value in (DATA, io.BytesIO(DATA), pieces()):
                await db.put("model", value)
                assert await db.get("model") == DATA
            async with await db.open("model") as file:
                await file.seek(PART_BYTES - 3)
                assert await file.read(10) == DATA[PART_BYTES - 3 : PART_BYTES + 7]
            async with await db.open("copy", "wb") as copy:
                await copy.write(DATA)
            assert copy.version
            assert await db.get("copy") == DATA
            with pytest.raises(BadRequest, match="NoneType"):
                await db.put("gap", iter([b"before", None, b"after"]))
            assert await db.get("gap") is None
            await db.put("small", b"small")
            for key in ("small", "copy"):
                file = await db.open(key)
                await file.close()
                with pytest.raises(ValueError, match="closed"):
                    await file.read()


@pytest.mark.parametrize("damage", ["record", pytest.param("file", marks=pytest.mark.long)])
@pytest.mark.long
async def test_damaged_copies_of_parts_are_not_returned(
    tmp_path: Path, damage: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each replica has lost a different part, so every replica has one damaged part."""
    # A random id may put all parts into one slot, of which no copy would be whole (R18).
    monkeypatch.setattr(uploads, "upload_id", lambda *of_key: upload_id(*of_key[:3], b"one"))
    async with (
        running_cluster(tmp_path, "", "", "") as cluster,
        kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=60) as db,
    ):
        await db.put("model", DATA)
        for site in cluster.sites:  # otherwise a comparison of copies may find the damage first
            site.node.table.scrub.bytes_per_s = 0
        for number, site in enumerate(cluster.sites):
            engine = site.node.engine
            rows = dict(engine.scan(Table.CONTENT, b"", b"\xff" * PREFIX_BYTES, limit=100))
            (key,) = (key for key in rows if key.endswith(b".%08x" % number))
            assert sum(other[:PREFIX_BYTES] == key[:PREFIX_BYTES] for other in rows) == 1
            file = engine.get(Table.META, PART_ROW + key)
            if damage == "file" and file:  # the last part is too short for one
                engine.files.remove([file])
                continue
            batch = engine.batch()
            batch.put(Table.CONTENT, key, rows[key][:-1] + bytes([rows[key][-1] ^ 1]))
            engine.write(batch)
        for site in cluster.sites:
            core = ClientCore([IN_PROCESS], token_aware=False)
            driver = AsyncDriver(core, InProcessTransport(site.node), 60)
            get = flows.get(core, driver.deadline(None), "model", None, "linearizable")
            assert await driver.run(get) == DATA
        assert await db.get("model") == DATA


def test_a_file_with_a_gap_never_becomes_a_value(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = db.open("gap", "wb")
    with monkeypatch.context() as patch:
        patch.setattr("kvstore.client.large_values.uploads.Upload.store", _fails)
        with pytest.raises(Unavailable, match="a node is gone"):
            file.write(DATA * 5)
    with pytest.raises(Unavailable, match="earlier write"):
        file.close()
    assert db.get("gap") is None


def _fails(*_: object) -> None:
    raise Unavailable("a node is gone")


@pytest.mark.long
def test_the_steps_of_an_upload_grow_on_a_fast_way_and_shrink_on_a_slow_one(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    data = DATA * 21
    with db.open("steps", "wb") as file:
        stored = []
        for count, seconds in ((WINDOW_PARTS + 1, 1e6), (WINDOW_PARTS_MAX, 0), (WINDOW_PARTS, 0)):
            monkeypatch.setattr(uploads, "WINDOW_S", seconds)
            file.write(data[file.tell() :][: count * PART_BYTES])
            stored.append(int(file.token.rpartition(".")[2]))
        file.write(data[file.tell() :])
    assert stored == [8, 32, 40]
    assert db.get("steps") == data


def test_the_steps_of_parallel_uploads_stay_small(tmp_path, monkeypatch):
    monkeypatch.setattr(uploads, "PARALLEL_WINDOW_PARTS_MAX", 1)
    monkeypatch.setattr(uploads, "WINDOW_S", 1e6)
    with kvstore.open(tmp_path, durability="os", timeout=600) as db:
        plan_parallel_uploads(db)
        with db.open("steps", "wb") as file:
            file.write(bytes(3 * PART_BYTES + 1))
            assert file.token.rpartition(".")[2] == "3"


def test_an_upload_that_is_resumed_at_its_end_stores_no_further_part(db: Client) -> None:
    first = db.open("whole", "wb")
    first.write(DATA * 5)
    second = db.open("whole", "wb", resume=first.token)
    second.close()
    assert second.token == first.token
    assert db.get("whole") == (DATA * 5)[: WINDOW_PARTS * PART_BYTES]


@pytest.mark.long
def test_an_interrupted_upload_goes_on_with_the_same_content_only(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(uploads, "WINDOW_PARTS_MAX", WINDOW_PARTS)
    first = db.open("resumed", "wb")
    first.write(DATA * 5)
    token = first.token
    first.write(DATA * 5)
    second = db.open("resumed", "wb", resume=token)
    at = second.tell()
    assert at > 0
    with pytest.raises(BadRequest, match="changed"):
        second.write(bytes(5 * SIZE))
    third = db.open("resumed", "wb", resume=token)
    third.write((DATA * 10)[at:])
    third.close()
    assert db.get("resumed") == DATA * 10
