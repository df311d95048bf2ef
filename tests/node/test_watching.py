"""The frames that a node sends to a watcher."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import pytest

import kvstore
from kvstore import recipes
from kvstore.cluster.limits import KEY_BYTES_MAX
from kvstore.cluster.operations import Done, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import unpack_version
from kvstore.cluster.replication.changes import WatchState
from kvstore.node import watching
from kvstore.node.watch_index import WatchIndex
from kvstore.wire.protocol import FROM_NOW, Refused, SlotChanged, SlotTold, Watch, Watched
from tests.support.node_harness import SLOT_COUNT, Harness, Wire, running, working
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

ALL = list(range(SLOT_COUNT))
NOW = [FROM_NOW] * SLOT_COUNT
VALUE = msgspec.Raw(msgspec.msgpack.encode("x" * 10_000))


async def receive_items(wire: Wire, count: int) -> list[SlotChanged | SlotTold]:
    """Return the next items of the watch."""
    found: list[SlotChanged | SlotTold] = []
    while len(found) < count:
        frame = await wire.receive()
        assert isinstance(frame, Watched), frame
        found += frame.items
    assert len(found) == count
    return found


@asynccontextmanager
async def watching_connection(harness: Harness, prefix: bytes = b"") -> AsyncIterator[Wire]:
    """Open a connection that watches all slots from now on."""
    async with harness.client() as wire:
        await wire.send(Watch(prefix, ALL, NOW))
        begun = await receive_items(wire, SLOT_COUNT)
        assert all(isinstance(item, SlotTold) for item in begun)
        assert {item.slot for item in begun} == set(ALL)
        yield wire


@pytest.mark.parametrize(
    ("watch", "says"),
    [
        (Watch(b"", [1, 2], [0]), "1 sequence for 2 slots"),
        (Watch(b"", [], []), "must name slots"),
        (Watch(b"", [SLOT_COUNT], [0]), "must name slots"),
        (Watch(b"", [-1], [0]), "must name slots"),
        (Watch(b"", [1], [-2]), "a number of 63 bits"),
        (Watch(b"", [1], [1 << 63]), "a number of 63 bits"),
        (Watch(b"x" * (KEY_BYTES_MAX + 1), [1], [0]), "prefix of over"),
        (Watch(b"", [1, 1], [0, 0]), "watched twice"),
    ],
)
async def test_an_invalid_watch_request_is_refused(watch: Watch, says: str) -> None:
    async with working() as site:
        async with site.harness.client() as wire:
            await wire.send(watch)
            assert says in (await wire.refusal()).detail
        await site.unharmed({"request": 1})


@pytest.mark.parametrize(
    ("second", "says"),
    [(Watch(b"a", [1], [0]), "watched twice"), (Watch(b"b", [2], [0]), "has one prefix")],
)
async def test_a_second_watch_request_that_contradicts_the_first_is_refused(
    second: Watch, says: str
) -> None:
    async with working() as site:
        async with site.harness.client() as wire:
            await wire.send(Watch(b"a", [1], [FROM_NOW]), second)
            frame = await wire.receive()
            if isinstance(frame, Watched):
                frame = await wire.receive()
            assert isinstance(frame, Refused)
            assert says in frame.detail
        await site.unharmed({"request": 1})
        assert site.harness.node.watching.count == 0


async def test_every_64th_change_outside_the_prefix_moves_the_position() -> None:
    async with (
        running() as harness,
        watching_connection(harness, b"{t}mine") as wire,
        harness.client() as good,
    ):
        for _ in range(130):
            await good.ask([Put(b"{t}other", VALUE)])
        await good.ask([Put(b"{t}mine", VALUE)])
        changes = [item for item in await receive_items(wire, 3) if isinstance(item, SlotChanged)]
        sequences = [unpack_version(item.version).sequence for item in changes]
        assert sequences == [64, 128, 131]
        assert [[key for key, _ in item.changes] for item in changes] == [[], [], [b"{t}mine"]]


async def test_many_idle_watches_get_few_reports_and_end_at_the_newest_write(monkeypatch) -> None:
    monkeypatch.setattr(watching, "FEW_WATCHERS", 1)
    async with (
        running() as harness,
        watching_connection(harness, b"{t}idle") as idle,
        watching_connection(harness, b"{t}rare") as rare,
        harness.client() as good,
    ):
        for _ in range(16):
            await good.ask([Put(b"{t}other", msgspec.Raw(b"\x01"))] * 128)
        await good.ask([Put(b"{t}rare", VALUE)])
        for wire, last_keys in (idle, []), (rare, [b"{t}rare"]):
            items = []
            while not items or unpack_version(items[-1].version).sequence < 2_049:
                items += (await wire.receive()).items
            assert len(items) < 2_048 // watching.PROGRESS_STEP // 2
            assert [key for item in items for key, _ in item.changes] == last_keys


def test_the_index_selects_only_the_watchers_of_the_changed_keys() -> None:
    index = WatchIndex()
    prefixes = (b"room:10:", b"room:1:", b"room:2:", b"room:3:", b"room", b"hall")
    for prefix in *prefixes, b"room:1":  # the last one watches another slot
        index.add(prefix, prefix)
    index.remove(b"hall", b"hall")
    assert [*index.select(prefixes, [(b"hall", None)])] == []
    changes = [(b"room:3:a", None), (b"room:1:a", None)]
    assert [*index.select(prefixes, changes)] == [b"room:1:", b"room:3:", b"room"]


async def test_an_idle_watch_gets_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "HEARTBEAT_MS", 10)
    async with running() as harness, watching_connection(harness) as wire:
        assert await wire.receive() == Watched([])
        assert await wire.receive() == Watched([])


async def test_a_watch_above_the_limit_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watching, "WATCHES_MAX", 1)
    async with working() as site:
        async with watching_connection(site.harness), site.harness.client() as wire:
            await wire.send(Watch(b"", [1], [0]))
            assert (await wire.refusal()).reason == "watches"
        await site.unharmed({"watches": 1})


@pytest.mark.parametrize(
    "acquire",
    [
        pytest.param(lambda db: recipes.queue(db, "a").take(1), id="queue"),
        pytest.param(lambda db: recipes.lock(db, "a").acquire(1), id="lock"),
        pytest.param(lambda db: recipes.semaphore(db, "a", 1).acquire(1), id="semaphore"),
        pytest.param(lambda db: recipes.election(db, "a", "me").acquire(1), id="election"),
    ],
)
async def test_waiters_have_their_own_limit_of_watches(monkeypatch, acquire) -> None:
    monkeypatch.setattr(watching, "WATCHES_MAX", 3)
    async with (
        running() as harness,
        kvstore.connect_async(f"kv://127.0.0.1:{harness.port}") as db,
        recipes.lock(db, "a"),
        recipes.semaphore(db, "a", 1),
        recipes.election(db, "a", "leader"),
        db.watch("room:"),
        db.watch("room:"),
        db.watch("room:"),
    ):
        errors = await asyncio.gather(acquire(db), acquire(db), return_exceptions=True)
        assert [type(error) for error in errors] == [recipes.NotAcquired] * 2
        with pytest.raises(kvstore.Overloaded, match="share one"):
            await db.watch("room:").__aenter__()


@pytest.mark.long
async def test_a_watcher_that_does_not_read_is_disconnected_with_a_reason(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watching, "UNREAD_BYTES_MAX", 100_000)
    monkeypatch.setattr(watching, "SEND_BUFFER_BYTES_MAX", 100_000)
    async with working() as site:
        node = site.harness.node
        async with watching_connection(site.harness) as wire:
            for _ in range(5_000):
                (done,) = await site.good.ask([Put(b"k", VALUE)])
                assert isinstance(done, Done)
                if not node.watching.count:
                    break
            assert node.watching.count == 0
            heard = 0
            while isinstance(frame := await wire.receive(), Watched):
                heard += len(frame.items)
            assert isinstance(frame, Refused)
            assert (frame.reason, "continue from the last token" in frame.detail) == ("slow", True)
            assert heard > 0
            assert await wire.receive() is None
        assert node.table.watches.memory.used_bytes == 0
        await site.unharmed({"slow_watcher": 1}, {b"k": bytes(VALUE)})


@pytest.mark.long
async def test_a_watcher_that_does_not_read_the_reason_is_dropped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watching, "UNREAD_BYTES_MAX", 10_000)
    monkeypatch.setattr(watching, "SEND_BUFFER_BYTES_MAX", 10_000)
    monkeypatch.setattr(watching, "LINGER_MS", 20)
    async with working() as site, watching_connection(site.harness):
        while site.harness.node.watching.count:
            await site.good.ask([Put(b"k", VALUE)])
        server = site.harness.node.port
        await until(lambda: server.connections == 1, "it is dropped")


@pytest.mark.long
async def test_a_long_replay_does_not_disconnect_the_watcher(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node sends missed changes as fast as the watcher reads them."""
    monkeypatch.setattr(watching, "UNREAD_BYTES_MAX", 400_000)
    monkeypatch.setattr(watching, "SEND_BUFFER_BYTES_MAX", 20_000)
    monkeypatch.setattr(watching, "REPLAY_BYTES_PER_TICK", 20_000)
    async with working() as site, site.harness.client() as wire:
        for _ in range(30):
            await site.good.ask([Put(b"k%d" % n, VALUE) for n in range(100)])
        await wire.send(Watch(b"k", ALL, [0] * SLOT_COUNT))
        await asyncio.sleep(0.1)
        started: set[int] = set()
        changed = 0
        while len(started) < SLOT_COUNT:
            frame = await wire.receive()
            assert isinstance(frame, Watched), frame
            for item in frame.items:
                if isinstance(item, SlotTold):
                    assert item.state is WatchState.STARTED
                    started.add(item.slot)
                else:
                    changed += len(item.changes)
        assert changed == 3_000


async def test_a_new_watch_starts_before_a_long_replay_ends(monkeypatch):
    """No missed change has the prefix, so a full send buffer never pauses the replay."""
    monkeypatch.setattr(watching, "REPLAY_BYTES_PER_TICK", 1)
    async with running() as harness, harness.client() as resumed, harness.client() as new:
        await new.ask([Put(b"k%d" % n, VALUE) for n in range(100)])
        await resumed.send(Watch(b"rare", ALL, [0] * SLOT_COUNT))
        await new.send(Watch(b"", [0], [FROM_NOW]))
        await receive_items(new, 1)
        assert [watcher.prefix for watcher in harness.node.watching.starting] == [b"rare"]


async def test_resumed_watches_catch_up_in_the_order_of_their_arrival(monkeypatch):
    """If they took turns, all of them would be late when there is time for only some."""
    monkeypatch.setattr(watching, "REPLAY_BYTES_PER_TICK", 1)
    async with running() as harness, harness.client() as first, harness.client() as second:
        await second.ask([Put(b"k%d" % n, VALUE) for n in range(100)])
        await first.send(Watch(b"rare", ALL, [0] * SLOT_COUNT))
        await second.send(Watch(b"rare too", ALL, [0] * SLOT_COUNT))
        await second.receive()
        assert [watcher.prefix for watcher in harness.node.watching.starting] == [b"rare too"]


async def test_a_replay_does_not_wait_for_new_watches(monkeypatch):
    monkeypatch.setattr(watching, "STARTS_PER_TICK", 1)
    async with running() as harness, harness.client() as new, harness.client() as resumed:
        await new.send(Watch(b"new", ALL, NOW))
        await resumed.send(Watch(b"", [0], [0]))
        await receive_items(resumed, 1)
        assert [watcher.prefix for watcher in harness.node.watching.starting] == [b"new"]


async def test_a_closed_watch_leaves_nothing_behind() -> None:
    async with running() as harness, harness.client() as good:
        async with watching_connection(harness):
            pass
        slot = harness.node.table.slots[slot_of(b"k", SLOT_COUNT)]
        assert slot is not None
        await until(lambda: getattr(slot.role, "feed", None) is None, "no feed")
        await good.ask([Put(b"k", VALUE)])
        assert harness.node.watching.count == 0
