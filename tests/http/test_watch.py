"""Server-sent events from a real node: the content of a stream, how it resumes and how it ends."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, NamedTuple, cast

import aiohttp
import msgspec
import pytest

from kvstore.client.exchange import Listen
from kvstore.client.transport.in_process import IN_PROCESS
from kvstore.client.watch.session import WatchSession
from kvstore.cluster.limits import KEY_BYTES_MAX
from kvstore.cluster.operations import Delete, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.http import shared_watch, watching
from kvstore.http.app import App
from kvstore.http.cluster_client import _NodeTransport
from kvstore.http.settings import HttpSettings
from kvstore.http.shared_watch import Reader
from kvstore.node.watching import PROGRESS_STEP, Listener
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import Response, RouteQuery, Routes, Watch
from tests.support.cluster_harness import running_cluster
from tests.support.fake_node import FakeNode, FakeWatching
from tests.support.http_harness import serving
from tests.support.key_logs import are_trimmed
from tests.support.narrow_link import narrow_link
from tests.support.node_harness import SLOT_COUNT, Harness, running
from tests.support.task_failures import fail_task
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time

VALUE = msgspec.Raw(msgspec.msgpack.encode({"x": 1}))


class Message(NamedTuple):
    """A server-sent event."""

    event: str
    id: str
    data: Any


class Stream:
    """The messages of a response."""

    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.response = response
        self.comments = 0

    async def message(self) -> Message:
        fields: dict[str, str] = {}
        async with asyncio.timeout(WAIT_S):
            while True:
                line = (await self.response.content.readline()).decode()
                assert line, "the stream ended"
                name, _, value = line.rstrip("\n").partition(": ")
                if line.startswith(":"):
                    self.comments += 1
                elif name:
                    fields[name] = value
                elif "data" in fields:
                    data = json.loads(fields["data"])
                    return Message(fields.get("event", ""), fields.get("id", ""), data)

    async def changes(self, count: int) -> tuple[list[Any], str]:
        """Return this many changes, and the id after them."""
        found: list[Any] = []
        last = ""
        while len(found) < count:
            message = await self.message()
            assert message.event == ""
            found += message.data
            last = message.id
        assert len(found) == count
        return found, last


@asynccontextmanager
async def stream(
    harness: Harness, prefix: str = "", last_id: str | None = None
) -> AsyncIterator[Stream]:
    headers = {} if last_id is None else {"Last-Event-ID": last_id}
    url = f"http://127.0.0.1:{harness.http_port}/v1/watch"
    async with (
        aiohttp.ClientSession(max_field_size=1 << 20, read_bufsize=1 << 20) as session,
        session.get(url, params={"prefix": prefix}, headers=headers) as response,
    ):
        assert response.status == 200, await response.text()
        assert response.headers["Content-Type"] == "text/event-stream"
        assert response.headers["X-Request-Id"]
        begun = Stream(response)
        yield begun


@pytest.mark.long
async def test_changes_come_as_json_with_an_id_that_resumes() -> None:
    async with running() as harness, harness.client() as good:
        async with stream(harness, "a:") as events:
            started = await events.message()
            assert (started.event, started.data) == ("started", {})
            await good.ask(
                [Put(b"a:1", VALUE), Put(b"b:1", VALUE), Put(b"a:\xff", VALUE, "", 60_000)]
            )
            changes, _ = await events.changes(2)
            put = next(change for change in changes if change["key"] == "a:1")
            slot = slot_of(b"a:1", SLOT_COUNT)
            assert put == {
                "type": "put",
                "key": "a:1",
                "slot": slot,
                "version": put["version"],
                "value": {"x": 1},
            }
            other = next(change for change in changes if change is not put)
            assert set(other["key"]) == {"$bytes"}
            assert other["expires_at"].endswith("Z")
            await good.ask([Delete(b"a:1")])
            (gone,), last = await events.changes(1)
            assert (gone["type"], "value" in gone) == ("delete", False)
        await good.ask([Put(b"a:2", VALUE)])
        for token, keys in ((last, {"a:2"}), (started.id, {"a:1", "a:2", None})):
            async with stream(harness, "a:", token) as events:
                await events.message()
                changes, _ = await events.changes(1 if token == last else 4)
                shown = {c["key"] if isinstance(c["key"], str) else None for c in changes}
                assert shown == keys
        await until(lambda: harness.node.watching.count == 0, "all watches are closed")
        assert harness.raised == []


@pytest.mark.usefixtures("no_log_budget")
async def test_an_id_that_is_too_old_brings_the_present_state_first() -> None:
    async with running() as harness, harness.client() as good:
        async with stream(harness, "k") as events:
            token = (await events.message()).id
        for _ in range(4):
            await good.ask([Put(b"k", VALUE) for _ in range(100)])
        await until(lambda: are_trimmed(harness.node), "the key log is trimmed")
        async with stream(harness, "k", token) as events:
            await events.message()
            (reset, put), _ = await events.changes(2)
            assert reset == {"type": "reset", "slots": [slot_of(b"k", SLOT_COUNT)]}
            assert (put["type"], put["key"], put["slot"]) == ("put", "k", reset["slots"][0])


@pytest.mark.parametrize("kept_bytes", [1_000, 1_000_000])
@pytest.mark.parametrize("prefix", [b"{t}", b""])
@pytest.mark.usefixtures("no_log_budget")
async def test_no_stream_joins_inside_a_reset(monkeypatch, prefix, kept_bytes) -> None:
    """Whichever id of the reset a stream comes with, it gets the reset and all keys."""
    monkeypatch.setattr(shared_watch, "BUFFER_BYTES_MAX", kept_bytes)
    monkeypatch.setattr(shared_watch, "_SMALL_TOKEN_CHARACTERS", 1_000_000)
    keys = [f"{{t}}{number:02}" for number in range(30)]

    async def read(reader, count):
        """Return the keys of the next messages, "reset" for a reset, and the last id."""
        found = []
        async with asyncio.timeout(WAIT_S):
            while len(found) < count:
                if message := await reader.next():
                    _, token, _, data = message.decode().split(maxsplit=3)
                    found += [one.get("key", one["type"]) for one in json.loads(data)]
        return found, token

    async with running() as harness, harness.client() as good, AsyncExitStack() as stack:
        context = App(harness.node, harness.metrics, HttpSettings()).context

        def join(token):
            stack.callback((reader := Reader(context, prefix, token)).close)
            return reader

        async with stream(harness, prefix.decode()) as events:
            old = (await events.message()).id
        for _ in range(4):
            await good.ask([Put(key.encode(), VALUE) for key in keys * 3])
        await until(lambda: are_trimmed(harness.node), "the key log is trimmed")
        quick, slow = join(old), join(old)
        assert (await read(slow, 2))[0] == ["reset", keys[0]]
        _, inside = await read(quick, 20)
        for token in old, inside:
            assert (await read(join(token), 31))[0] == ["reset", *keys]
        assert (await read(quick, 11))[0] == keys[19:]
        rest = (await read(slow, 29))[0]
        if "reset" in rest:  # it has fallen behind
            rest += (await read(slow, 31 - len(rest) + rest.index("reset")))[0]
            assert rest[rest.index("reset") :] == ["reset", *keys]
        else:
            assert rest == keys[1:]


@pytest.mark.usefixtures("no_log_budget")
async def test_a_new_stream_does_not_join_a_watch_that_had_a_reset(monkeypatch) -> None:
    """The node loses its watchers of a slot, as in a failover, and they come back too late."""
    monkeypatch.setattr(WatchSession, "_on_changed", lambda *_: None)
    async with running() as harness, harness.client() as good, stream(harness, "{t}") as first:
        await first.message()
        for _ in range(4):
            await good.ask([Put(b"{t}old", VALUE) for _ in range(100)])
        await until(lambda: are_trimmed(harness.node), "the key log is trimmed")
        lost = WatchSession._on_arrivals

        def lose_once(session, arrivals):
            monkeypatch.undo()
            session._retry(session._first, session.core.now(), "planted", at_once=True)
            lost(session, arrivals)

        monkeypatch.setattr(WatchSession, "_on_arrivals", lose_once)
        assert (await first.message()).data[0]["type"] == "reset"
        async with stream(harness, "{t}") as second:
            await second.message()
            assert harness.node.watching.count == 2
            await good.ask([Put(b"{t}new", VALUE)])
            assert (await second.changes(1))[0][0]["key"] == "{t}new"


@pytest.mark.usefixtures("no_log_budget")
async def test_a_state_that_takes_long_to_fetch_arrives(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_watch, "IDLE_WAKE_S", 0.01)
    monkeypatch.setattr(shared_watch, "BATCH_DELAY_S", 0.01)
    async with running() as harness, harness.client() as good:
        async with stream(harness, "k") as events:
            token = (await events.message()).id
        for _ in range(4):
            await good.ask([Put(b"k", VALUE) for _ in range(100)])
        await until(lambda: are_trimmed(harness.node), "the key log is trimmed")
        submit = harness.node.submit

        async def slowly(*arguments: Any) -> Response:
            await asyncio.sleep(0.05)
            return await submit(*arguments)

        monkeypatch.setattr(harness.node, "submit", slowly)
        async with stream(harness, "k", token) as events:
            await events.message()
            (reset, put), _ = await events.changes(2)
            assert (reset["type"], put["type"]) == ("reset", "put")


async def test_many_changes_share_an_id(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shared_watch, "_SMALL_TOKEN_CHARACTERS", 0)
    async with running() as harness, harness.client() as good, stream(harness) as events:
        await events.message()
        await good.ask([Put(b"%d" % n, VALUE) for n in range(300)])
        heard = messages = 0
        while heard < 300:
            message = await events.message()
            heard += len(message.data)
            messages += 1
            assert (
                sum(len(json.dumps(change)) for change in message.data) < 2 * len(message.id) + 200
            )
        assert messages < 300


async def test_streams_that_ask_for_the_same_share_a_watch() -> None:
    async with running() as harness, harness.client() as good, AsyncExitStack() as stack:
        begun = (stack.enter_async_context(stream(harness, "k")) for _ in range(20))
        crowd = await asyncio.gather(*begun)
        started = {(await events.message()).id for events in crowd}
        assert (len(started), harness.node.watching.count) == (1, 1)
        await good.ask([Put(b"k", VALUE)])
        heard = [await events.changes(1) for events in crowd]
        assert heard == heard[:1] * 20
        late = await stack.enter_async_context(stream(harness, "k"))
        back = await stack.enter_async_context(stream(harness, "k", started.pop()))
        assert (await late.message()).id == heard[0][1]
        await back.message()
        assert await back.changes(1) == heard[0]
        assert harness.node.watching.count == 1


async def test_a_stream_that_falls_behind_catches_up_with_a_watch_of_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(shared_watch, "BUFFER_BYTES_MAX", 1_000)
    monkeypatch.setattr(shared_watch, "_SMALL_TOKEN_CHARACTERS", 1_000_000)
    async with running() as harness, harness.client() as good:
        context = App(harness.node, harness.metrics, HttpSettings()).context
        slow, quick = (Reader(context, b"k", None) for _ in range(2))
        await slow.begin()
        await quick.begin()
        for _ in range(50):
            await good.ask([Put(b"k", VALUE)])
            while await quick.next() is None:
                pass
        assert harness.node.watching.count == 1
        heard = b""
        while heard.count(b'"put"') + heard.count(b'"superseded"') < 50:
            heard += await slow.next() or b""
        assert harness.node.watching.count == 2
        slow.close()
        quick.close()
        await until(lambda: harness.node.watching.count == 0, "all watches are closed")


async def test_a_value_that_json_cannot_hold_is_an_event_and_the_watch_continues() -> None:
    deep = msgspec.Raw(b"\x91" * 1_000 + b"\xc0")  # other programs can store it
    async with running() as harness, harness.client() as good, stream(harness) as events:
        await events.message()
        await good.ask([Put(b"k", deep)])
        await good.ask([Put(b"k", VALUE)])
        (corrupt, put), _ = await events.changes(2)
        assert corrupt["type"] == "corrupt"
        assert "'k'" in corrupt["detail"]
        assert put["value"] == {"x": 1}


async def test_an_idle_stream_gets_comments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "PING_S", 0.02)
    async with running() as harness, harness.client() as good, stream(harness) as events:
        await events.message()
        await asyncio.sleep(0.1)
        await good.ask([Put(b"k", VALUE)])
        await events.changes(1)
        assert events.comments > 0


async def test_a_stopping_node_ends_its_streams_with_an_event() -> None:
    async with running() as harness, stream(harness) as events:
        await events.message()
        harness.end_watches()
        message = await events.message()
        assert (message.event, message.data) == ("end", {"detail": "this node is stopping"})
        assert await events.response.content.read() == b""


async def test_an_old_proxy_sees_the_end_of_a_stream() -> None:
    """HTTP/1.0 has no chunks, so the node must close the connection."""
    async with running() as harness:
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.http_port)
        writer.write(b"GET /v1/watch HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")
        await reader.readuntil(b"retry: 1000\n\n")
        harness.end_watches()
        async with asyncio.timeout(WAIT_S):
            assert (await reader.read()).startswith(b"event: end\n")
        writer.close()


async def test_a_watch_that_has_not_begun_when_the_node_stops_is_refused() -> None:
    """Regression: it got two answers, the head of a stream and then an error."""
    asked = asyncio.Event()

    class Mute(FakeWatching):
        def subscribe(self, listener: Listener, watch: Watch) -> None:
            asked.set()

    node = FakeNode()
    node.watching = Mute(None, 64, lambda: 1, lambda: None)
    async with serving(node) as http:
        answer = asyncio.create_task(http.ask("GET", "/v1/watch"))
        await asked.wait()
    assert (await answer).problem == "unavailable"


@pytest.mark.long
async def test_a_watcher_that_does_not_read_is_disconnected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watching, "SEND_TIMEOUT_S", 0.05)
    large = msgspec.Raw(msgspec.msgpack.encode("x" * 100_000))
    async with running() as harness, harness.client() as good:
        reader, writer = await asyncio.open_connection("127.0.0.1", harness.http_port, limit=1)
        writer.write(b"GET /v1/watch HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await reader.read(1)
        for _ in range(2_000):
            await good.ask([Put(b"k", large)])
            if harness.metrics.refusals["slow_watcher"]:
                break
        assert harness.metrics.refusals["slow_watcher"] == 1
        await until(lambda: harness.node.watching.count == 0, "it does not watch any more")
        writer.close()


@pytest.mark.long
async def test_a_watcher_that_reads_slowly_stays_connected(monkeypatch) -> None:
    monkeypatch.setattr(watching, "SEND_TIMEOUT_S", 1.0)
    large = msgspec.Raw(msgspec.msgpack.encode("x" * 900_000))
    async with running() as harness, harness.client() as good:
        async with stream(harness) as events:
            token = (await events.message()).id
        await good.ask([Put(b"k%d" % n, large) for n in range(7)])  # more than the kernel buffers
        async with narrow_link(harness.http_port) as link:
            link.bytes_per_s = 400_000
            async with stream(replace(harness, http_port=link.port), "", token) as events:
                await events.message()
                await events.changes(7)
        assert harness.metrics.refusals["slow_watcher"] == 0


@pytest.mark.parametrize(
    ("target", "headers", "problem"),
    [
        ("/v1/watch", {"Last-Event-ID": "nonsense"}, "bad-token"),
        ("/v1/watch?prefix=" + "x" * (KEY_BYTES_MAX + 1), {}, "bad-parameter"),
        ("/v1/watch?limit=1", {}, "bad-parameter"),
    ],
)
async def test_invalid_watch_requests_are_refused(
    target: str, headers: dict[str, str], problem: str
) -> None:
    async with running() as harness, aiohttp.ClientSession() as session:
        url = f"http://127.0.0.1:{harness.http_port}{target}"
        async with session.get(url, headers=headers) as response:
            assert response.status == 400
            assert (await response.json())["type"] == f"/problems/{problem}"
        assert harness.node.watching.count == 0


async def test_head_returns_the_headers_of_a_stream_without_a_watch() -> None:
    async with running() as harness, aiohttp.ClientSession() as session:
        async with session.head(f"http://127.0.0.1:{harness.http_port}/v1/watch") as response:
            assert (response.status, response.headers["Content-Type"]) == (200, "text/event-stream")
        assert harness.node.watching.count == 0


@pytest.mark.parametrize("path", ["/v1/watch", "/v1/cluster/live"])
async def test_head_of_a_stream_names_no_length(path: str) -> None:
    async with serving() as http:
        answer = await http.ask("HEAD", path)
        assert (answer.status, answer.headers["content-type"]) == (200, "text/event-stream")
        assert "content-length" not in answer.headers


async def test_a_failed_shared_watch_ends_its_streams_which_can_resume() -> None:
    async with running() as harness, harness.client() as good:
        async with stream(harness) as events:
            started = await events.message()
            await fail_task("shared watch")
            await good.ask([Put(b"a", VALUE)])
            assert b"injected into shared watch" in await events.response.read()
        assert [str(error) for error in harness.raised] == ["injected into shared watch"]
        harness.raised.clear()
        async with stream(harness, last_id=started.id) as events:
            assert (await events.message()).event == "started"
            (change,), _ = await events.changes(1)
            assert change["key"] == "a"


async def test_a_watch_that_falls_back_to_its_seed_reaches_its_own_node(tmp_path) -> None:
    async with running_cluster(tmp_path, "") as cluster:
        links = _NodeTransport(cluster.sites[0].node).links()
        query = (IN_PROCESS, RouteQuery(1))
        ((_, answer),) = await links.listen(Listen([], [query], monotonic() + WAIT_S))
        links.close()
    assert isinstance(answer, Routes)


@pytest.mark.parametrize("stops", [False, True])
async def test_a_quiet_stream_gets_a_newer_id_with_no_changes(stops: bool) -> None:
    async with running() as harness, harness.client() as good, serving(view=harness.node) as http:
        at_http = cast("Harness", SimpleNamespace(http_port=http.port))
        async with stream(at_http, "{a}quiet") as events:
            started = await events.message()
            await good.ask([Put(b"{a}other", VALUE)] * PROGRESS_STEP)
            if stops:
                await asyncio.sleep(shared_watch.PROGRESS_S / 2)  # in virtual time
                http.app.end_watches()
            event, token, changes = await events.message()
            assert (event, changes) == ("", [])
            assert token not in ("", started.id)
            assert not any(each._buffer for each in http.app.context.watches)
        await good.ask([Put(b"{a}quiet", VALUE)])
        async with stream(harness, "{a}quiet", token) as resumed:
            await resumed.message()
            (change,), _ = await resumed.changes(1)
            assert (change["type"], change["key"]) == ("put", "{a}quiet")
