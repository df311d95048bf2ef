"""Commands of a pipeline run together. If that fails, each still gets one reply, and runs once."""

from unittest.mock import AsyncMock

import pytest

from kvstore.errors import OutcomeUnknown, Unavailable

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def store(gateways, db):
    await db.set("count", 0)
    return gateways.servers[0].gateway.stores[0]


async def test_writes_with_an_unknown_outcome_are_not_repeated(db, store, monkeypatch):
    commit = store.commit

    async def lose_the_reply(writes):
        monkeypatch.setattr(store, "commit", commit)
        await commit(writes)
        raise OutcomeUnknown("no reply", operation_id="")

    monkeypatch.setattr(store, "commit", lose_the_reply)
    async with db.pipeline(transaction=False) as pipe:
        replies = await pipe.incr("count").incr("count").execute(raise_on_error=False)
    assert ["may have been carried out" in str(reply) for reply in replies] == [True, True]
    assert await db.get("count") == b"2"


async def test_every_read_gets_the_error(db, store, monkeypatch):
    monkeypatch.setattr(store, "read_snapshot", AsyncMock(side_effect=Unavailable("no quorum")))
    async with db.pipeline(transaction=False) as pipe:
        replies = await pipe.get("a").get("b").execute(raise_on_error=False)
    assert ["no quorum" in str(reply) for reply in replies] == [True, True]


async def test_a_read_only_script_that_writes_fails_alone(db):
    await db.set("count", 0)
    async with db.pipeline(transaction=False) as pipe:
        pipe.eval_ro("return redis.call('INCR', 'count')", 0).get("count")
        refused, value = await pipe.execute(raise_on_error=False)
    assert "not allowed" in str(refused)
    assert value == b"0"
