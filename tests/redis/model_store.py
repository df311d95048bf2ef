"""A seeded model of one slot, for tests that need a fault at every step of a gateway.

Like a node, it serves a read in slices, commits a batch atomically, and queues turns.
"""

import asyncio
import time
from collections import deque
from functools import partial

from kvstore.cluster.operations import ABSENT, Check, Delete, Put
from kvstore.cluster.records import Record
from kvstore.common.redis_keys import HEAD, decode_head, tag_of
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.routing.update_turns import TURN_MS_MAX
from kvstore.redis.storage import snapshots

TAG = tag_of(0)

UNAVAILABLE = partial(Unavailable, "a fault of the model")
UNKNOWN = partial(OutcomeUnknown, "a fault of the model", operation_id="")


class Slot:
    def __init__(self):
        self._records = {}
        self.states = [{}]
        """All Redis keys with their values, after each batch."""
        self._waiting = deque()
        self._turn = None
        """The key of the present turn, and the timer that ends it."""

    def get(self, key):
        record, expires = self._records.get(key, (None, 0))
        return None if 0 < expires <= time.monotonic() else record

    def apply(self, writes):
        for write in writes:
            record = self.get(write.key)
            if write.expect not in (None, ABSENT if record is None else record.version):
                return None
        version = len(self.states).to_bytes(20)
        state = dict(self.states[-1])
        for write in writes:
            if isinstance(write, Check):
                continue
            name = write.key.removeprefix(TAG + HEAD)
            if isinstance(write, Delete):
                self._records.pop(write.key, None)
                state.pop(name, None)
            if isinstance(write, Put):
                expires = write.ttl_ms and time.monotonic() + write.ttl_ms / 1_000
                self._records[write.key] = Record(version, bytes(write.value), "", 0), expires
                if name != write.key:
                    state[name] = decode_head(write.value)
            if self._turn is not None and write.key == self._turn[0]:
                self._next_turn()
        self.states.append(state)
        return version

    async def take_turn(self, key, turn_ms):
        granted = asyncio.get_running_loop().create_future()
        self._waiting.append((key, min(turn_ms, TURN_MS_MAX), granted))
        if self._turn is None:
            self._next_turn()
        await granted

    def _next_turn(self):
        if self._turn is not None:
            self._turn[1].cancel()
        self._turn = None
        while self._waiting and self._turn is None:
            key, turn_ms, granted = self._waiting.popleft()
            if not granted.done():
                granted.set_result(None)
                self._turn = key, granted.get_loop().call_later(turn_ms / 1_000, self._next_turn)


class ModelStore:
    """One gateway's connection to the slot, with the interface of `Store`.

    Args:
        slot: The slot.
        chance: Decides all delays and faults.
        latency: The mean duration of one step of a request, in seconds.
    """

    def __init__(self, slot, chance, latency):
        self._slot = slot
        self._chance = chance
        self._latency = latency
        self.fault_rate = 0.0
        self.clock = self
        self.is_known = True
        self.ttl_refusal = ""

    def now_ms(self):
        return int(time.time() * 1_000)

    def ttl_field(self, ttl_ms):
        return ttl_ms

    async def refresh(self, tag):
        pass

    async def take_turn(self, key, turn_ms):
        await self._travel(UNAVAILABLE)
        await self._slot.take_turn(key, turn_ms)
        await self._travel(UNAVAILABLE)

    async def read(self, keys):
        return await self._read_in_slices(keys, slice_keys=snapshots.SNAPSHOT_KEYS_MAX - 1)

    async def read_snapshot(self, keys):
        if len(keys) > snapshots.SNAPSHOT_KEYS_MAX or self._chance.random() < self.fault_rate:
            return await self.read(keys), 1
        return await self._read_in_slices(keys, slice_keys=len(keys)), len(keys)

    async def _read_in_slices(self, keys, slice_keys):
        found = {}
        for at, key in enumerate(sorted(keys)):  # the order of a set differs between processes
            if at % slice_keys == 0:
                await self._travel(UNAVAILABLE)
            found[key] = self._slot.get(key)
        await self._travel(UNAVAILABLE)
        return [found[key] for key in keys]

    async def commit(self, writes):
        assert len({write.key for write in writes}) == len(writes)
        try:
            await self._travel(self._chance.choice([UNAVAILABLE, UNKNOWN]))
        except asyncio.CancelledError:  # the batch may be on its way already
            if self._chance.random() < 0.5:
                self._slot.apply(writes)
            raise
        version = self._slot.apply(writes)
        await self._travel(UNKNOWN)
        return version

    async def _travel(self, error):
        await asyncio.sleep(self._chance.uniform(0, 2 * self._latency))
        if self._chance.random() < self.fault_rate:
            if self._chance.random() < 0.7:
                raise error()
            await asyncio.sleep(self._chance.uniform(0, 3))
