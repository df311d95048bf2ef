"""What only the asyncio client does: tasks, cancellation and event loops."""

import asyncio
import gc
import inspect
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from kvstore.client.aio import AsyncClient, connect_async
from kvstore.client.core import ClientCore
from kvstore.client.exchange import Send
from kvstore.client.sync import Client, connect
from kvstore.client.transport.in_process import IN_PROCESS, InProcessTransport, LocalWatches
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.operations import Get, Operation
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import (
    ClientClosed,
    DeadlineExceeded,
    Unavailable,
    VersionConflict,
)
from kvstore.wire.protocol import Request, Response, Routes
from tests.support.fake_cluster import FakeCluster, ReceivedRequest
from tests.support.waiting import until


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster(3) as fake:
        yield fake


@pytest.fixture
async def db(cluster: FakeCluster) -> AsyncIterator[AsyncClient]:
    """Connect a client whose timeout is longer than a test may take: no call may rely on it."""
    async with connect_async(cluster.url, timeout=1_000) as client:
        yield client


async def session(db: AsyncClient) -> None:
    version = await db.put("k", {"a": [1, b"x"]})
    assert await db.get("k") == {"a": [1, b"x"]}
    entry = await db.get_entry("k")
    assert entry is not None
    assert entry.version == version
    with pytest.raises(VersionConflict):
        await db.put("k", 1, if_absent=True)
    assert await db.incr("n", 5) == 5
    assert await db.update("n", lambda old: old * 2) == 10
    assert await db.incr("window", ttl=60) == 1
    assert await db.update("window", lambda old: old + 1) == 2
    window = await db.get_entry("window")
    assert window is not None
    assert window.expires_at is not None
    assert [pair async for pair in db.scan_entries("window")] == [("window", window)]
    assert await db.touch("window", None, if_version=window.version) is True
    with pytest.raises(VersionConflict):
        await db.touch("window", None, if_version=window.version)
    assert await db.touch("n", None) is True
    assert await db.delete("k") is True
    await db.put_many({f"city:{i}": i for i in range(300)})
    assert await db.get_many(["city:1", "city:2", "none"]) == {"city:1": 1, "city:2": 2}
    assert {key: value async for key, value in db.scan("city:")} == {
        f"city:{i}": i for i in range(300)
    }
    assert len([key async for key, _ in db.scan("city:", limit=3)]) == 3
    page = await db.scan_page("city:", limit=10)
    assert len(page.keys) == len(page.entries) == 10
    assert page.cursor
    assert await db.delete_many([f"city:{i}" for i in range(300)]) == 300
    await db.batch({"{t}a": 1, "{t}b": 2})
    assert await db.get("{t}b") == 2


async def test_the_session_of_the_documentation(db: AsyncClient) -> None:
    await session(db)


async def test_the_session_of_the_documentation_works_in_process(cluster: FakeCluster) -> None:
    class Node:
        async def submit(self, request: Request) -> Response:
            answer = cluster.answer(0, request)
            assert isinstance(answer, Response)
            return answer

        def routes(self, id: int, source: int, since: int) -> Routes:  # noqa: A002
            return cluster.routes()

        @property
        def watching(self) -> LocalWatches:
            raise AssertionError

    transport = InProcessTransport(Node())
    core = ClientCore([IN_PROCESS], token_aware=False)
    async with AsyncClient(core, transport, timeout=5) as db:
        await session(db)
        before = len(cluster.requests)
        await db.put_many({f"k{i}": i for i in range(100)})
        assert len(cluster.requests) - before == 1


async def test_tasks_share_one_connection_a_node(cluster: FakeCluster, db: AsyncClient) -> None:
    async def work(name: int) -> None:
        for i in range(20):
            await db.put(f"{name}-{i}", [name, i])
            assert await db.get(f"{name}-{i}") == [name, i]
            await db.incr("shared")

    await asyncio.gather(*(work(name) for name in range(64)))
    assert await db.get("shared") == 64 * 20
    assert cluster.connections <= 6, "again after a stall, but not for each task"
    assert cluster.route_queries <= 3, "the same"


async def test_a_call_that_waits_for_a_permit_ends_in_time_and_sends_nothing_later() -> None:
    with FakeCluster(1) as fake:
        transport = StreamTransport(connect_timeout=1, in_flight_max=1)
        async with AsyncClient(ClientCore(fake.addresses), transport, timeout=5) as db:
            await db.get("k")
            fake.requests.clear()
            fake.rule = lambda _: "silent"
            slow = asyncio.create_task(db.get("k", timeout=1))
            await until(lambda: fake.requests, "the node has the first request")
            with pytest.raises(Unavailable, match=r"'k': .*under way.*nothing was written"):
                await db.put("k", 1, timeout=0.1)
            with pytest.raises(DeadlineExceeded):
                await slow
            fake.rule = None
            assert await db.get("k") is None, "its permit is free again"
            assert all(isinstance(noted.request.ops[0], Get) for noted in fake.requests)


async def test_a_request_that_waited_for_a_permit_leaves_the_node_its_full_time() -> None:
    def get(frame_id: int) -> list[Send]:
        ops: list[Operation] = [Get(b"k", False)]
        return [Send(fake.addresses[0], Request(frame_id, 7, 1, False, 600_000, 0, ops, []))]

    clock = [float(int(time.monotonic()))]  # sums of whole seconds are never rounded
    attempt_ends = clock[0] + 60
    with FakeCluster(1) as fake:
        transport = StreamTransport(connect_timeout=60, in_flight_max=1, now=lambda: clock[0])
        fake.faults.append(lambda _: "silent")
        first = asyncio.create_task(transport.exchange(get(1), attempt_ends))
        await until(lambda: fake.requests, "the node has the first request")
        second = asyncio.create_task(transport.exchange(get(2), attempt_ends))
        await asyncio.sleep(0)  # it waits for a permit
        clock[0] += 100
        first.cancel()
        (answered,) = await second
        await transport.close()
    assert isinstance(answered, Response)
    assert fake.requests[1].request.timeout_ms == 500_000, "the rest of the caller's timeout"


async def test_a_silent_node_is_left(cluster: FakeCluster, db: AsyncClient) -> None:
    await db.put("k", 0)
    frozen = slot_of(b"k") % 3

    def freeze(noted: ReceivedRequest) -> str | None:
        return "silent" if noted.node == frozen else None

    cluster.rule = freeze
    await asyncio.gather(*(db.incr("k") for _ in range(50)))
    assert await db.get("k") == 50


async def test_a_cancelled_call_does_not_affect_later_calls(
    cluster: FakeCluster, db: AsyncClient
) -> None:
    await db.put("a", "a")
    await db.put("b", "b")
    cluster.faults.append(lambda _: "silent")
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.05):
            await db.get("a")
    tasks = [asyncio.create_task(db.get("a")) for _ in range(20)]
    await asyncio.sleep(0)
    for task in tasks[::2]:
        task.cancel()
    answers = await asyncio.gather(*tasks, return_exceptions=True)
    assert answers[1::2] == ["a"] * 10
    assert await db.get("b") == "b"


async def test_cancelling_the_first_call_does_not_affect_the_others(cluster: FakeCluster) -> None:
    async with connect_async(cluster.url) as db:
        tasks = [asyncio.create_task(db.get("a", i)) for i in range(5)]
        await asyncio.sleep(0)
        tasks[0].cancel()
        answers = await asyncio.gather(*tasks, return_exceptions=True)
        assert answers[1:] == [1, 2, 3, 4]


async def test_close_ends_calls_under_way(cluster: FakeCluster) -> None:
    db = connect_async(cluster.url, timeout=1_000)
    await db.get("k")
    cluster.rule = lambda _: "silent"
    call = asyncio.create_task(db.put("k", 1))
    await until(lambda: len(cluster.requests) == 2, "the node has the request")
    await db.close()
    with pytest.raises(ClientClosed, match="under way"):
        await call


def test_another_loop_gets_a_clear_error(cluster: FakeCluster) -> None:
    db = connect_async(cluster.url)
    with asyncio.Runner() as runner:
        runner.run(db.put("k", 1))
        advice = r"another event loop.*async with kvstore.connect_async.*blocking client"
        with asyncio.Runner() as other, pytest.raises(ClientClosed, match=advice):
            other.run(db.get("k"))
        runner.run(db.close())


FORKING = """
import asyncio, os, sys
import kvstore
db = kvstore.connect_async(sys.argv[1], timeout=100)
async def count():
    async with db:
        await db.incr("n")
children = []
for _ in range(2):
    children.append(os.fork())
    if not children[-1]:
        asyncio.run(count())
        os._exit(0)
for child in children:
    assert os.waitpid(child, 0)[1] == 0
asyncio.run(count())
"""


@pytest.mark.long
def test_a_client_that_was_made_before_a_fork_serves_every_process(cluster: FakeCluster) -> None:
    """A web server that loads the program before it forks its workers does this."""
    subprocess.run([sys.executable, "-c", FORKING, cluster.url], check=True)
    assert len({noted.request.client for noted in cluster.requests}) == 3


SYNC_ONLY = {"mapping"}
"""`collections.abc.MutableMapping` has no asynchronous form."""


def test_both_clients_have_the_same_methods_and_parameters() -> None:
    def public(kind: type) -> dict[str, Any]:
        return {
            name: member
            for name, member in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_")
        }

    blocking, asynchronous = public(Client), public(AsyncClient)
    assert set(blocking) - SYNC_ONLY == set(asynchronous)
    for name, method in asynchronous.items():
        twin = blocking[name]
        assert inspect.signature(method).parameters == inspect.signature(twin).parameters, name
        assert inspect.getdoc(method) == inspect.getdoc(twin), name
        wanted = inspect.signature(twin).return_annotation
        alike = wanted, f"Async{wanted}", f"Opening[Async{wanted}]"
        assert inspect.signature(method).return_annotation in alike, name
    connections = inspect.signature(connect), inspect.signature(connect_async)
    assert connections[0].parameters == connections[1].parameters


async def test_a_client_that_was_dropped_frees_its_sockets(cluster: FakeCluster) -> None:
    async def drop_clients() -> None:
        for _ in range(5):
            await connect_async(cluster.url).get("k")
        gc.collect()

    with pytest.warns(ResourceWarning, match="dropped without being closed"):
        await drop_clients()
    await until(
        lambda: not any(cluster._open[node] for node in range(cluster.node_count)),
        "the connections are closed",
    )


async def test_a_file_is_opened_and_closed_by_one_statement(db: AsyncClient) -> None:
    async with db.open("file", "wb") as target:
        await target.write(b"content")
    async with db.open("file") as source, await db.open("file") as again:
        assert await source.read() == await again.read() == b"content"
    assert source.closed
    with pytest.raises(ValueError, match="stop"):
        async with db.open("file", "wb"):
            raise ValueError("stop")
    assert await db.get("file") == b"content"
    with pytest.raises(FileNotFoundError):
        async with db.open("none"):
            pass


async def test_opening_a_file_is_a_coroutine(db: AsyncClient) -> None:
    await db.put("file", b"content")
    loop = asyncio.get_running_loop()
    async with asyncio.TaskGroup() as group:
        in_group = group.create_task(db.open("file"))
    files = await asyncio.gather(
        in_group,
        db.open("file"),
        asyncio.create_task(db.open("file")),
        asyncio.wait_for(db.open("file"), 60),
        asyncio.wrap_future(asyncio.run_coroutine_threadsafe(db.open("file"), loop)),
    )
    for file in files:
        async with file:
            assert await file.read() == b"content"
    with pytest.raises(FileNotFoundError):
        await asyncio.create_task(db.open("none"))


async def test_opening_a_file_can_be_inspected_closed_and_cancelled(db: AsyncClient) -> None:
    assert inspect.iscoroutinefunction(db.open)
    assert not inspect.iscoroutinefunction(Client.open)
    opening = db.open("file")
    assert inspect.iscoroutine(opening)
    assert inspect.getcoroutinestate(opening) == inspect.CORO_CREATED
    opening.close()
    assert inspect.getcoroutinestate(opening) == inspect.CORO_CLOSED
    task = asyncio.create_task(db.open("file"))
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
