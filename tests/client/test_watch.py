"""The events of a watch, with the embedded store: all code of a node, but no network."""

import asyncio
import gc
import itertools
import os
import pickle
import signal
import socket
import sys
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import kvstore
from kvstore.client import Client, ClientCore, InProcessTransport, Watch, WatchEvent
from kvstore.client.aio import AsyncClient
from kvstore.client.exchange import LinkLost, Listen
from kvstore.client.transport.greeting import Greeting
from kvstore.client.transport.in_process import IN_PROCESS
from kvstore.client.transport.socket_links import SocketLinks
from kvstore.client.transport.sockets import SocketTransport
from kvstore.client.transport.streams import StreamTransport
from kvstore.client.watch.async_watch import BEGINNING_MAX
from kvstore.client.watch.session import WatchSession
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import BadRequest, Unavailable
from kvstore.wire.protocol import RouteQuery, Routes
from tests.support.fake_cluster import FakeCluster
from tests.support.key_logs import are_trimmed
from tests.support.node_harness import HOST, running
from tests.support.waiting import WAIT_S, wait_for


@pytest.fixture
def db(tmp_path: Path) -> Iterator[Client]:
    with kvstore.open(tmp_path, durability="os") as client:
        yield client


@pytest.fixture
async def aio_db() -> AsyncIterator[AsyncClient]:
    async with running() as harness:
        core = ClientCore([IN_PROCESS], token_aware=False)
        async with AsyncClient(core, InProcessTransport(harness.node), timeout=WAIT_S) as client:
            yield client
        assert harness.node.watching.count == 0
        assert harness.raised == []


def take(watch: Watch, count: int) -> list[WatchEvent]:
    events = []
    for _ in range(count):
        event = watch.poll(WAIT_S)
        assert event is not None
        events.append(event)
    return events


def plain(events: list[WatchEvent]) -> list[tuple[str, object, object]]:
    return [(event.type, event.key, event.value) for event in events]


def nothing_more(watch: Watch) -> bool:
    return watch.poll(0.05) is None


@contextmanager
def interrupt_before(before_line: int) -> Iterator[None]:
    """Raise an interrupt after this many lines of the client's code."""
    left = before_line

    def trace(frame: FrameType, event: str, argument: object) -> Callable[..., Any] | None:
        nonlocal left
        if "kvstore/client" not in frame.f_code.co_filename:
            return None
        if event == "line":
            left -= 1
            if left < 0:
                raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        yield
    finally:
        sys.settrace(before)


def test_a_watch_reports_changes_under_its_prefix(db: Client) -> None:
    db.put("a:1", "before")
    with db.watch("a:") as watch:
        version = db.put("a:1", {"x": 1})
        db.put("b:1", "elsewhere")
        db.delete("a:1")
        first, second = take(watch, 2)
        assert (first.type, first.key, first.value, first.version) == (
            "put",
            "a:1",
            {"x": 1},
            version,
        )
        assert (second.type, second.key, second.value) == ("delete", "a:1", None)
        assert second.version > first.version
        assert nothing_more(watch)


def test_deleting_an_absent_key_is_no_event(db: Client) -> None:
    with db.watch("w:") as changes:
        db.delete("w:absent")
        db.put("w:present", 1)
        assert next(changes).key == "w:present"


def test_an_event_has_expiry_content_type_and_bytes(db: Client) -> None:
    with db.watch() as watch:
        db.put(b"\xff", b"\x00", ttl=60, content_type="image/png")
        (event,) = take(watch, 1)
        assert (event.key, event.value, event.content_type) == (b"\xff", b"\x00", "image/png")
        assert event.expires_at is not None
        assert event.expires_at - datetime.now(UTC) < timedelta(seconds=61)


def test_the_expiry_of_a_key_is_an_event_once_a_read_notices_it(db: Client) -> None:
    with db.watch("t") as watch:
        db.put("t", 1, ttl=0.001)
        assert plain(take(watch, 1)) == [("put", "t", 1)]
        while db.get("t") is not None:
            pass
        assert plain(take(watch, 1)) == [("delete", "t", None)]


def test_a_token_can_resume_inside_a_batch(db: Client) -> None:
    with db.watch("{t}") as watch:
        db.batch({"{t}a": 1, "{t}b": 2, "{t}c": 3})
        tokens = [watch.token, *(take(watch, 1)[0].token for _ in range(3))]
        assert watch.token == tokens[-1]
    for behind, token in enumerate(tokens):
        with db.watch("{t}", resume=token) as watch:
            left = plain(take(watch, 3 - behind))
            assert left == [("put", "{t}a", 1), ("put", "{t}b", 2), ("put", "{t}c", 3)][behind:]
            assert nothing_more(watch)


def test_events_go_to_other_processes_without_their_tokens(db: Client) -> None:
    with db.watch("") as watch:
        db.put("k", [1, b"2"], ttl=60)
        (event,) = take(watch, 1)
        reset = replace(event, type="reset", slots=frozenset({slot_of(b"k", 64)}))
        for sent in (event, reset):
            back = pickle.loads(pickle.dumps(sent))
            assert back == sent
            assert back.covers("k") == (sent is reset)
            with pytest.raises(BadRequest, match="send it with the event"):
                back.token  # noqa: B018


def test_the_token_of_an_event_is_gone_with_the_next(db: Client) -> None:
    with db.watch("a") as watch:
        db.put("a", 1)
        db.put("a", 2)
        first, second = take(watch, 2)
        assert second.token == watch.token
        with pytest.raises(BadRequest, match="until the next event is taken"):
            first.token  # noqa: B018


def test_values_that_were_overwritten_before_a_resume_are_superseded(db: Client) -> None:
    with db.watch("a:") as watch:
        token = watch.token
    db.put("a:1", 1)
    db.put("a:2", 1)
    db.delete("a:1")
    db.put("a:2", 2)
    with db.watch("a:", resume=token) as watch:
        by_key = sorted(plain(take(watch, 4)), key=lambda event: str(event[1]))
        assert by_key == [
            ("superseded", "a:1", None),
            ("delete", "a:1", None),
            ("superseded", "a:2", None),
            ("put", "a:2", 2),
        ]
        assert nothing_more(watch)


def test_a_watch_resumes_after_more_changes_than_a_short_log_has(db: Client) -> None:
    with db.watch("{long}") as watch:
        token = watch.token
    for number in range(400):
        db.put(f"{{long}}{number}", number)
    with db.watch("{long}", resume=token) as watch:
        assert plain(take(watch, 400)) == [("put", f"{{long}}{n}", n) for n in range(400)]


@pytest.mark.usefixtures("no_log_budget")
def test_a_token_that_is_too_old_brings_a_reset_and_the_present_state(db: Client) -> None:
    with db.watch("a:") as watch:
        token = watch.token
    for number in range(400):
        db.put("a:hot", number)
    db.put("a:new", 1)
    wait_for(lambda: are_trimmed(db._driver.transport._node), "the key log is trimmed")
    with db.watch("a:", resume=token) as watch:
        events = take(watch, 3)
        reset = next(event for event in events if event.type == "reset")
        assert reset.covers("a:hot")
        assert [event.covers("a:hot") for event in events].count(True) == 1
        assert (reset.key, reset.value, reset.version) == ("", None, "")
        assert ("put", "a:hot", 399) in plain(events)
        assert ("put", "a:new", 1) in plain(events)
        assert nothing_more(watch)
        db.put("a:hot", 400)
        assert plain(take(watch, 1)) == [("put", "a:hot", 400)]


@pytest.mark.usefixtures("no_log_budget")
@pytest.mark.long
def test_a_rare_prefix_in_a_busy_slot_is_never_too_old(db: Client) -> None:
    """Other changes in the slot advance the position of the watch."""
    with db.watch("{t}rare") as watch:
        for number in range(1_000):
            db.put("{t}often", number)
        wait_for(lambda: are_trimmed(db._driver.transport._node), "the key log is trimmed")
        assert nothing_more(watch)
        token = watch.token
    db.put("{t}rare", 1)
    with db.watch("{t}rare", resume=token) as watch:
        assert plain(take(watch, 1)) == [("put", "{t}rare", 1)]


def test_a_damaged_value_is_an_error_of_its_event_alone(
    db: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    with db.watch("a") as watch:
        db.put("a", "x" * 100)
        with monkeypatch.context() as patch:
            patch.setattr("kvstore.cluster.records.crc32", lambda data: 0)
            with pytest.raises(kvstore.CorruptValue, match="'a'"):
                watch.poll(WAIT_S)
        db.put("a", 2)
        assert plain(take(watch, 1)) == [("put", "a", 2)]


def test_an_interrupt_skips_no_event_and_repeats_none(db: Client) -> None:
    """Press Ctrl-C before each line that the client runs between two events."""
    with db.watch("{a}") as watch:
        start = watch.token
    db.put("{a}1", 1)
    db.put("{a}2", 2)
    for count in itertools.count():
        with db.watch("{a}", resume=start) as watch:
            assert [event.value for event in take(watch, 1)] == [1]
            try:
                with interrupt_before(before_line=count):
                    second = watch.poll(WAIT_S)
            except KeyboardInterrupt:
                with db.watch("{a}", resume=watch.token) as again:
                    assert [event.value for event in take(again, 1)] == [2], f"line {count}"
                continue
        assert second is not None
        assert second.value == 2
        assert count > 20, "it was interrupted"
        return


def test_a_second_reader_does_not_end_the_watch_of_the_first(db: Client) -> None:
    watch = db.watch("")
    with closing(watch), ThreadPoolExecutor(1) as pool:
        first = pool.submit(watch.poll, WAIT_S)
        wait_for(lambda: bool(watch._reader) or first.done(), "it reads")
        with pytest.raises(BadRequest, match="one thread reads a watch at a time"):
            watch.poll(0)
        db.put("k", 1)
        event = first.result()
    assert event is not None
    assert event.value == 1


def test_closing_from_another_thread_ends_the_iteration(db: Client) -> None:
    watch = db.watch("a")
    timer = threading.Timer(0.05, watch.close)
    timer.start()
    assert list(watch) == []
    timer.join()
    assert watch.poll(0.01) is None


def test_a_forked_child_leaves_its_parents_watch_alone() -> None:
    """The child closes the watch, as at its exit, while a thread of the parent reads it."""
    links = SocketLinks(lambda _: Greeting(""), WAIT_S)
    thread = threading.Thread(target=links.listen, args=[Listen([], [], time.monotonic() + 60)])
    thread.start()
    while not links._listening:
        time.sleep(0)
    child = os.fork()
    if child == 0:
        links.close()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    try:
        with pytest.raises(BlockingIOError):
            links._woken.recv(1, socket.MSG_PEEK)  # otherwise every later wait would end at once
        assert thread.is_alive()
    finally:
        links.close()
        thread.join()


def test_a_forked_child_does_not_keep_its_parents_watch_open() -> None:
    """Otherwise the node would send events for as long as the child lives."""
    transport = SocketTransport(connect_timeout=WAIT_S)
    with socket.create_server((HOST, 0)) as node, closing(transport):
        sends: list[Any] = [(f"{HOST}:{node.getsockname()[1]}", RouteQuery(1))]
        links = transport.links()
        links.listen(Listen([], sends, time.monotonic()))
        connection, _ = node.accept()
        with connection:
            connection.settimeout(WAIT_S)
            child = os.fork()
            if child == 0:
                signal.pause()
                os._exit(0)
            try:
                links.close()
                while connection.recv(1_024):
                    pass
            finally:
                os.kill(child, signal.SIGKILL)
                os.waitpid(child, 0)


def test_a_frozen_node_does_not_delay_the_events_of_others() -> None:
    """The caller does not wait either: the client connects to it while it reads from other
    nodes."""
    links = SocketLinks(lambda _: Greeting(""), connect_timeout=1)
    with FakeCluster() as cluster, socket.create_server((HOST, 0)) as frozen, closing(links):
        silent, alive = f"{HOST}:{frozen.getsockname()[1]}", cluster.addresses[0]
        sends: list[Any] = [(silent, RouteQuery(1)), (alive, RouteQuery(2))]
        ((address, heard),) = links.listen(Listen([], sends, time.monotonic() + WAIT_S))
        assert (address, type(heard)) == (alive, Routes)
        ((address, heard),) = links.listen(Listen([], [], time.monotonic() + WAIT_S))
        assert (address, heard) == (silent, LinkLost("", f"{silent}: timed out", silent=True))


@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_a_watch_that_outlives_its_loop_ends_without_an_error() -> None:
    """This happens at the end of a program that has the watch in a global variable."""
    links = StreamTransport(connect_timeout=WAIT_S).links()
    with FakeCluster() as cluster:
        sends: list[Any] = [(cluster.addresses[0], RouteQuery(1))]
        ((_, heard),) = asyncio.run(links.listen(Listen([], sends, time.monotonic() + WAIT_S)))
        assert isinstance(heard, Routes)
        links.close()
        gc.collect()  # otherwise the warning would come later


@pytest.mark.parametrize("resume", ["", "nonsense", 7])
def test_a_wrong_token_is_refused(db: Client, resume: str) -> None:
    with pytest.raises(BadRequest, match="token"):
        db.watch("a", resume=resume)


@pytest.mark.parametrize("timeout", [-1, float("inf"), float("nan"), "1"])
def test_a_wrong_timeout_is_refused(db: Client, timeout: float) -> None:
    with db.watch("a") as watch, pytest.raises(BadRequest, match="seconds"):
        watch.poll(timeout)


async def test_the_asyncio_client_watches_and_resumes(aio_db: AsyncClient) -> None:
    async with aio_db.watch("a:") as watch:
        await aio_db.put("a:1", 1)
        event = await anext(watch)
        assert (event.type, event.key, event.value) == ("put", "a:1", 1)
        token = event.token
    await aio_db.put("a:2", 2)
    async with aio_db.watch("a:", resume=token) as watch:
        assert (await anext(watch)).key == "a:2"


@pytest.mark.virtual_time
async def test_waiting_may_be_cancelled_and_loses_nothing(aio_db: AsyncClient) -> None:
    watch = aio_db.watch("a:")
    heard: list[object] = []
    for number in range(20):
        await aio_db.put("a:1", number)
        for _ in range(3):
            try:
                async with asyncio.timeout(0.002):
                    heard.append((await anext(watch)).value)
            except TimeoutError:
                continue
    async with asyncio.timeout(WAIT_S):
        while not heard or heard[-1] != 19:
            heard.append((await anext(watch)).value)
    assert heard == list(range(20))
    watch.close()


async def test_an_asyncio_watch_misses_nothing_that_its_maker_does_next(aio_db: AsyncClient):
    watches = [aio_db.watch("a:"), aio_db.watch("")]
    await asyncio.gather(aio_db.put("a:1", 1), aio_db.put_many({"a:2": 2}))
    for watch in watches:
        async with asyncio.timeout(WAIT_S):
            assert {(await anext(watch)).key, (await anext(watch)).key} == {"a:1", "a:2"}
        watch.close()


async def test_many_asyncio_watches_begin_in_turns(aio_db: AsyncClient, monkeypatch):
    beginning, most, begin = set(), 0, WatchSession.begin

    def counted(session, deadline):
        nonlocal most
        beginning.add(session)
        most = max(most, len(beginning))
        yield from begin(session, deadline)
        beginning.remove(session)

    monkeypatch.setattr(WatchSession, "begin", counted)
    monkeypatch.setattr("kvstore.client.watch.async_watch._PERMIT_S", WAIT_S)
    watches = [aio_db.watch("a:") for _ in range(3 * BEGINNING_MAX)]
    await aio_db.put("a:1", 1)
    assert most == BEGINNING_MAX
    for watch in watches:
        async with asyncio.timeout(WAIT_S), watch:
            assert (await anext(watch)).key == "a:1"


@pytest.mark.virtual_time
async def test_an_asyncio_watch_that_cannot_begin_says_so_when_it_is_used() -> None:
    async with running(founded=False) as harness:
        url = f"kv://127.0.0.1:{harness.port}"
        async with kvstore.connect_async(url, timeout=0.3) as client:
            watch = client.watch("a")
            with pytest.raises(Unavailable):
                await client.put("a", 1)
            with pytest.raises(Unavailable, match="has no slots yet"):
                await anext(watch)


async def test_an_asyncio_watch_that_was_made_without_a_loop_begins_when_it_is_used(aio_db):
    watch = await asyncio.to_thread(aio_db.watch, "a:")
    async with asyncio.timeout(WAIT_S), watch:
        await aio_db.put("a:1", 1)
        assert (await anext(watch)).value == 1


async def test_closing_ends_the_loop(aio_db: AsyncClient) -> None:
    async with aio_db.watch("a:") as watch:
        asyncio.get_running_loop().call_later(0.02, watch.close)
        assert [event async for event in watch] == []


@pytest.mark.virtual_time
async def test_a_watch_of_a_node_that_is_not_founded_is_unavailable() -> None:
    async with running(founded=False) as harness:
        client = kvstore.connect_async(f"kv://127.0.0.1:{harness.port}", timeout=0.3)
        async with client:
            with pytest.raises(Unavailable, match="has no slots yet"):
                await client.watch("a").begin()
            with pytest.raises(Unavailable, match="has no slots yet"):
                await client.get("a")


def test_closing_the_client_ends_the_iteration_of_a_thread(tmp_path: Path) -> None:
    """Regression: the thread ended with a traceback."""
    with ThreadPoolExecutor(1) as pool:
        db = kvstore.open(tmp_path, durability="os")
        watch = db.watch("")
        events = pool.submit(list, watch)
        wait_for(lambda: watch._reader != 0, "the thread waits for an event")
        db.close()
        assert events.result(WAIT_S) == []
        assert watch.poll(1) is None


@pytest.mark.long
def test_a_token_moves_past_the_delete_of_a_key_outside_the_prefix(db: Client) -> None:
    """Otherwise the erasure of that key would reset a watch that has missed nothing (R20)."""
    with db.watch("{t}rare") as watch:
        db.put("{t}other", 1)
        db.delete("{t}other")
        with db.watch("{t}rare") as later:
            newest = later.token
        wait_for(lambda: nothing_more(watch) and watch.token == newest, "the token has moved")
