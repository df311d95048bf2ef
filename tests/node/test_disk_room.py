"""A value that cannot fit on the disks is refused at the beginning; the error gives the sizes."""

import asyncio
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from types import SimpleNamespace

import aiohttp
import pytest

import kvstore
from kvstore import Client, DiskFull
from kvstore.cli.files.transfer import upload
from kvstore.cli.progress import TransferBar
from kvstore.client.large_values.uploads import WINDOW_BYTES
from kvstore.node.routing.disk_room import DiskRoom
from tests.support.cluster_harness import running_cluster
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

HUGE = 1 << 39
"""More than the disk of any machine that runs tests, and below the limit of a value."""


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Client]:
    with kvstore.open(tmp_path / "store", durability="os", timeout=60) as client:
        yield client


@pytest.fixture
def huge(tmp_path: Path) -> Path:
    """Make a huge sparse file."""
    path = tmp_path / "huge.bin"
    with path.open("wb") as file:
        file.truncate(HUGE)
    return path


def test_a_file_that_cannot_fit_is_refused_at_the_beginning(db: Client, huge: Path) -> None:
    with huge.open("rb") as file:
        with pytest.raises(DiskFull, match=r"'model': .* 549,755,813,888 bytes.*room for [0-9,]+"):
            db.put("model", file)
        assert file.tell() <= 2 * WINDOW_BYTES
    with pytest.raises(DiskFull, match="nothing was written"):
        upload(db, huge, "model", TransferBar())
    with pytest.raises(DiskFull), db.open("model", "wb", size=HUGE) as target:
        target.write(bytes(2 * WINDOW_BYTES))
    assert db.get("model") is None


async def test_http_answers_507_if_a_value_cannot_fit() -> None:
    async with running() as node, aiohttp.ClientSession() as http:
        node.node.disk_room.own = lambda: WINDOW_BYTES
        url = f"http://127.0.0.1:{node.http_port}/v1/kv/model"
        body = bytes(WINDOW_BYTES + 1)
        async with http.put(url, data=BytesIO(body)) as refused:
            assert refused.status == 507
            problem = await refused.json()
            assert problem["type"] == "/problems/disk-full"
            assert f"'model': the value has {len(body):,} bytes" in problem["detail"]
        async with http.put(url, data=BytesIO(body[1:])) as fits:
            assert fits.status == 201


@pytest.mark.long
async def test_uploads_that_begin_together_count_each_others_need_of_space() -> None:
    async with running() as node, kvstore.connect_async(f"kv://127.0.0.1:{node.port}") as db:
        node.node.disk_room.own = lambda: 3 * WINDOW_BYTES
        value = bytes(2 * WINDOW_BYTES)
        results = await asyncio.gather(
            *(db.put(f"model{n}", value) for n in range(3)), return_exceptions=True
        )
        refused = [result for result in results if isinstance(result, BaseException)]
        assert [type(error) for error in refused] == [DiskFull, DiskFull]
        assert all(f"other uploads still need {len(value):,}" in str(error) for error in refused)
        assert len([key async for key, _ in db.scan("model")]) == 1
        await db.put("model", value)  # the others need nothing any more
        async with await db.open("given up", "wb", size=len(value)) as file:
            await file.write(value)
            with pytest.raises(DiskFull, match="other uploads still need"):
                await db.put("model", value)
            await file.abandon()
        await db.put("model", value)


@pytest.mark.long
async def test_nodes_know_the_free_space_of_each_other(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, *_, last = cluster.sites
        last.node.disk_room.own = lambda: 12_345
        await until(lambda: first.node.routes().room_bytes == 12_345, "n1 knows the room of n3")


def test_each_node_needs_room_for_its_share() -> None:
    one, two, three, four = 1, 2, 3, 4
    room = DiskRoom(one, SimpleNamespace(room_bytes=1_000, disk=0))
    owners = [(one, two), (three, one), (two, three), (two, one)]  # shares 3/4, 3/4, 2/4
    assert room.for_value(owners) == 1_333
    room.note(two, 300)
    room.note(three, 150)
    room.note(four, 1)
    assert room.for_value(owners) == 300
    room.note(three, None)
    assert room.for_value(owners) == 400
    room.note(two, 300, 7)
    room.note(four, 300, 7)
    assert room.for_value(owners) == 400, "node 4 has no copies"
    room.note(three, 300, 7)
    assert room.for_value(owners) == 240, "two nodes on one disk have five copies of four slots"
    assert DiskRoom(one, None).for_value(owners) is None
