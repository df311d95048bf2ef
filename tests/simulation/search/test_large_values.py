"""Large values in whole simulated clusters: nothing dangles, and nothing leaks.

Workload clients put, overwrite, delete and read large values, and give uploads up midway, while
nodes crash and links fail. A value says itself what it should be, so a mix of two is noticed. In
the end all values must be whole, and the disks must hold their content and nothing else.
"""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from random import Random
from typing import Any
from unittest.mock import patch

import pytest

from kvstore.client.large_values import removal, uploads
from kvstore.cluster import large_values
from kvstore.cluster.large_values import manifest_of
from kvstore.cluster.topology.system_slot import TOPOLOGY_KEY
from kvstore.errors import KVError
from kvstore.node import garbage_collection, incoming_content
from kvstore.node.garbage_collection import GarbageCollection
from kvstore.node.routing import router
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import PREFIX_BYTES
from kvstore.storage.tick_store import TickStore
from kvstore.wire import frames
from kvstore.wire.frames import FrameDecoder
from tests.simulation.runtime.disk import DiskFiles
from tests.simulation.runtime.machines import Caller
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.search.plan import rng_of
from tests.simulation.search.world import World
from tests.simulation.seeds import chunks

KEYS = ("model", "optimizer")
PART = 20
COLLECTED_S_MAX = 120.0

SMALLER = (
    (large_values, "PART_BYTES", PART),
    (uploads, "PART_BYTES", PART),
    (uploads, "WINDOW_BYTES", 4 * PART),
    (uploads, "WINDOW_PARTS", 4),
    (uploads, "RENEW_AFTER_MS", 500),
    (large_values, "ABANDONED_AFTER_MS", 4_000),
    (large_values, "READERS_MS", 1_000),
    (garbage_collection, "ROUND_S", 1.0),
    (garbage_collection, "EXISTENCE_CACHE_S", 2.0),
    (incoming_content, "FILE_BYTES_MIN", PART // 2),
    (router, "LARGE_BYTES", PART // 2),
    (frames, "LARGE_BYTES", PART // 2),
    (FrameDecoder, "feed", FrameDecoder._feed_parts),
)


class LargeValueClient:
    """Works with large values until it is stopped."""

    def __init__(self, caller: Caller, number: int, rng: Random) -> None:
        self.client = caller.client
        self.number = number
        self.rng = rng
        self.stopping = False
        self.written = 0

    async def run(self) -> None:
        while not self.stopping:
            with suppress(KVError):
                await self.step(self.rng.choice(KEYS))
            await asyncio.sleep(self.rng.random() * 0.3)

    async def step(self, key: str) -> None:
        match self.rng.randrange(8):
            case 0:
                await self.client.delete(key)
            case 1:
                await self.client.put(key, 1)
            case 2 | 3:
                check_whole(await self.client.get(key, 1))
            case 4:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self.rng.random() * 0.05):
                        await self.client.put(key, self.value())
            case _:
                await self.client.put(key, self.value())

    def value(self) -> bytes:
        self.written += 1
        mark = b"%d.%d," % (self.number, self.written)
        return b"%d " % (count := self.rng.randrange(10, 60)) + mark * count


def check_whole(value: Any) -> None:
    if value == 1:
        return
    count, _, marks = value.partition(b" ")
    if marks != marks[: marks.index(b",") + 1] * int(count):
        raise Violation(f"a value is a mix: {value!r}")


class LargeWorld(World):
    """Its workload clients know large values only."""

    def _start_workload_clients(self) -> list[asyncio.Task[None]]:
        self.workload_clients = [
            LargeValueClient(caller, number, rng_of(self.seed, "large", number))
            for number, caller in enumerate(self.callers)
        ]
        return [
            caller.process.spawn(workload_client.run())
            for caller, workload_client in zip(self.callers, self.workload_clients, strict=True)
        ]

    def _look_back(self) -> None:
        universe = self.universe
        until = universe.now + COLLECTED_S_MAX
        while surplus := self.surplus():
            if universe.now > until:
                raise Violation(f"a leak: {surplus}")
            universe.run(universe.now + 1.0)
        task = self.callers[0].process.spawn(self._read_all())
        if not universe.run(universe.now + 60.0, task.done):
            raise Violation("the last look does not end")
        task.result()

    async def _read_all(self) -> None:
        for key in KEYS:
            check_whole(await self.callers[0].client.get(key, 1, timeout=20))

    def _judge(self) -> None:
        """The checker of histories knows no large values."""

    def surplus(self) -> str:
        """What some disk holds beyond the content of its cluster's values, or lacks of it."""
        wanted: set[bytes] = set()
        held: dict[str, set[bytes]] = {}
        for machine, node in self.nodes():
            held[machine.host] = set()
            for slot in node.table.slots:
                if slot is None or not slot.holds_state:
                    continue
                rows = node.store.scan(slot.prefix, b"", 1_000, hidden=True)
                for key, record in rows:
                    if large_values.is_hidden(key):
                        held[machine.host].add(key)
                    elif key != TOPOLOGY_KEY and (manifest := manifest_of(record)):
                        parts = range(-(-manifest.size // PART))
                        wanted |= {large_values.part_key(manifest.upload, n) for n in parts}
                        wanted.add(large_values.upload_key(manifest.upload))
                listed = node.store.part_keys(slot.prefix, b"", 1_000)
                stored = node.engine.scan(
                    Table.CONTENT, slot.prefix, slot.prefix + b"\xff", limit=1_000
                )
                parts_stored = [key[PREFIX_BYTES:] for key, _ in stored]
                if listed != [k for k in parts_stored if k.startswith(large_values.PARTS)]:
                    raise Violation(f"{machine.host} lists other parts than it holds")
            disk = machine.disk
            if surplus := disk.engine.files.contents.keys() - disk.files_in_use():
                return f"{len(surplus)} files too many on {machine.host}"
        everything = set().union(*held.values())
        return f"{len(everything - wanted)} too many, {len(wanted - everything)} too few".replace(
            "0 too many, 0 too few", ""
        )


def run(seeds: range) -> None:
    with ExitStack() as stack:
        for module, name, value in SMALLER:
            stack.enter_context(patch.object(module, name, value))
        for seed in seeds:
            LargeWorld(seed).run()


@pytest.mark.parametrize("seeds", chunks(30, size=1, quick=0))
def test_nothing_dangles_and_nothing_leaks(seeds: range) -> None:
    run(seeds)


async def nothing(*_: object) -> None:
    """Stand in for a coroutine that does something."""


def nothing_is_collected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GarbageCollection, "run", nothing)


def orphans_are_left(monkeypatch: pytest.MonkeyPatch) -> None:
    async def none_in_doubt(*_: object) -> bool:
        return True

    monkeypatch.setattr(GarbageCollection, "_delete_orphans", none_in_doubt)


def content_in_use_is_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(garbage_collection, "manifest_of", lambda _: None)
    monkeypatch.setattr(removal, "manifest_of", lambda _: None)


def files_are_left(monkeypatch: pytest.MonkeyPatch) -> None:
    async def none(_: object) -> set[bytes]:
        return set()

    monkeypatch.setattr(GarbageCollection, "_left_over_files", none)


def files_are_not_synced(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskFiles, "sync", lambda *_: None)


def files_go_before_their_rows(monkeypatch: pytest.MonkeyPatch) -> None:
    take = TickStore.pop_unused_files

    def remove(store: TickStore) -> list[bytes]:
        store._engine.files.remove(take(store))
        return []

    monkeypatch.setattr(TickStore, "pop_unused_files", remove)


@pytest.mark.long
@pytest.mark.longest
@pytest.mark.parametrize(
    "plant",
    [
        nothing_is_collected,
        orphans_are_left,
        content_in_use_is_deleted,
        files_are_left,
        files_are_not_synced,
        files_go_before_their_rows,
    ],
)
def test_a_planted_bug_is_noticed(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises((Violation, AssertionError, KVError)):
        run(range(20))
