"""Turns and the lock of a partition."""

import asyncio
from random import Random
from unittest.mock import AsyncMock

import pytest

from kvstore.cluster.operations import Delete
from kvstore.common.redis_keys import LOCK, TURN, tag_of
from kvstore.errors import DiskFull
from kvstore.redis.execution import turns
from tests.redis.model_store import ModelStore, Slot
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

TAG = tag_of(0)
WRITE = Delete(TAG + b"other")


@pytest.fixture
async def store(gateways, db):
    return (await gateways.servers[0].gateway.realm()).database(0).store


@pytest.fixture
def make_turns(store):
    made = []

    def make():
        made.append(turns.Turns(store, TAG))
        return made[-1]

    yield make
    for one in made:
        one.forget()


async def test_an_expired_turn_does_not_end_the_next_one(store, make_turns, monkeypatch):
    ours, theirs = make_turns(), make_turns()
    await ours.take_turn()
    await theirs.take_turn(60_000)
    commit = AsyncMock(wraps=store.commit)
    monkeypatch.setattr(store, "commit", commit)
    await theirs.commit([WRITE])
    assert Delete(TAG + TURN) in commit.call_args.args[0]
    await until(lambda: not ours._holds_turn, "our turn has expired")
    await ours.commit([WRITE])
    assert Delete(TAG + TURN) not in commit.call_args.args[0]


async def test_the_lock_stops_all_other_batches_until_it_is_released(store, make_turns):
    slow, without_turn, with_turn = make_turns(), make_turns(), make_turns()
    await with_turn.take_turn()
    await slow.take_lock(attempt_s=30)
    assert await without_turn.commit([WRITE]) is None
    assert await with_turn.commit([WRITE]) is None
    assert await slow.commit([WRITE])
    assert await without_turn.commit([WRITE])
    assert await with_turn.commit([WRITE])


async def test_the_lease_is_renewed_until_its_holder_dies():
    slot = Slot()
    holder = turns.Turns(ModelStore(slot, Random(1), latency=0.001), TAG)
    await holder.take_lock(attempt_s=0)
    await asyncio.sleep(2 * turns.LEASE_S_MIN)
    assert slot.get(TAG + LOCK) is not None
    holder.forget()
    await asyncio.sleep(turns.LEASE_S_MIN + 0.1)
    assert slot.get(TAG + LOCK) is None


async def test_a_lock_that_is_refused_leaves_a_turn():
    store = ModelStore(Slot(), Random(1), latency=0.001)
    store.commit = AsyncMock(side_effect=DiskFull("the disk is full"))
    ours = turns.Turns(store, TAG)
    await ours.take_lock(attempt_s=0)
    assert ours._holds_turn
