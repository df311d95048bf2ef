"""Only the commands that use a hot key take turns."""

import asyncio
from random import Random
from unittest.mock import AsyncMock

import pytest

from kvstore.redis.commands.calls import Calls
from kvstore.redis.commands.table import COMMANDS
from kvstore.redis.execution.hot_keys import HOT_KEYS_MAX, HOT_S, HotKeys
from kvstore.redis.execution.partition import Partition
from kvstore.redis.execution.subscriptions import Subscriptions
from kvstore.redis.storage.cursors import Cursors
from tests.redis.model_store import TAG, ModelStore, Slot
from tests.support import virtual_time

pytestmark = pytest.mark.virtual_time

AT_ONCE = ["commit"]
IN_TURN = ["take_turn", "read_snapshot", "commit"]


class Gateway:
    def __init__(self, slot, name):
        self._requests = AsyncMock()
        store = ModelStore(slot, Random(name), latency=0.001)
        for request in IN_TURN:
            setattr(self._requests, request, AsyncMock(wraps=getattr(store, request)))
            setattr(store, request, getattr(self._requests, request))
        self._partition = Partition(store, TAG, name, Subscriptions(), Cursors())

    async def requests_for(self, *commands):
        """Run commands as one MULTI, and return the requests that they needed."""
        self._requests.reset_mock()
        words = [command.encode().split() for command in commands]
        calls = Calls([(COMMANDS[name.decode()], arguments) for name, *arguments in words])
        await self._partition.write(calls, [key for _, key, *_ in words])
        return [name for name, *_ in self._requests.mock_calls]


@pytest.fixture
async def pair(monkeypatch):
    monkeypatch.setattr(virtual_time, "DELIVERY_S", 0)  # the model has no sockets
    slot = Slot()
    return Gateway(slot, b"ours"), Gateway(slot, b"theirs")


async def lose_a_conflict(ours, theirs):
    await ours.requests_for("incr shared", "incr private")
    await theirs.requests_for("incr shared")
    assert await ours.requests_for("incr shared", "incr private") == AT_ONCE + IN_TURN


async def test_a_conflict_makes_only_the_changed_key_hot(pair):
    ours, theirs = pair
    await lose_a_conflict(ours, theirs)
    assert await ours.requests_for("incr private") == AT_ONCE
    assert await ours.requests_for("incr shared") == IN_TURN
    assert await ours.requests_for("get shared", "incr private") == IN_TURN


async def test_a_key_is_hot_as_long_as_another_gateway_changes_it(pair):
    ours, theirs = pair
    await lose_a_conflict(ours, theirs)
    for _ in range(3):
        await asyncio.sleep(0.6 * HOT_S)
        await theirs.requests_for("incr shared")
        assert await ours.requests_for("incr shared") == IN_TURN
    for expected in IN_TURN, AT_ONCE:
        await asyncio.sleep(0.6 * HOT_S)
        assert await ours.requests_for("incr shared") == expected


@pytest.mark.parametrize("write", ["incr shared", "set shared 1"])
async def test_a_gateway_that_always_wins_takes_turns_after_it_met_the_lock(pair, write):
    """Otherwise the other gateway would need the lock for each of its commands."""
    reader, writer = pair

    async def keep_writing():
        while not reading.done():
            await writer.requests_for(write)

    async def read():
        return [await reader.requests_for("get shared", "incr private") for _ in range(20)]

    reading = asyncio.create_task(read())
    await keep_writing()
    assert reading.result()[10:] == [IN_TURN] * 10


async def test_the_keys_with_the_oldest_changes_are_evicted():
    hot = HotKeys()
    for number in range(2 * HOT_KEYS_MAX):
        hot.add([b"%d" % number], now=0)
        assert number == 0 or hot.includes_any({b"queue"}, now=0)
        hot.add([b"queue"], now=0)
    assert not hot.includes_any({b"0"}, now=0)
