"""What a gateway writes to take turns with others."""

from __future__ import annotations

import pytest

from kvstore.cluster.operations import Delete
from kvstore.errors import DiskFull
from kvstore.redis import turns
from kvstore.redis.records import TURN, tag_of
from tests.support.waiting import until

TAG = tag_of(0)


@pytest.fixture
async def store(gateways, db):
    return (await gateways.servers[0].gateway.realm()).database(0).store


async def test_a_turn_that_is_over_does_not_end_the_next_one(store, monkeypatch):
    ours, theirs = turns.Turns(store, TAG), turns.Turns(store, TAG)
    await ours.take(has_lost=True)
    monkeypatch.setattr(turns, "TURN_MS", 60_000)
    await theirs.take(has_lost=True)
    assert theirs.in_batch(has_read=True) == [Delete(TAG + TURN)]
    await until(lambda: not ours.in_batch(has_read=True), "our turn is over")


async def test_a_demand_that_is_refused_does_not_fail_the_group(store, monkeypatch):
    async def refuse(_):
        raise DiskFull("the disk is full")

    ours = turns.Turns(store, TAG)
    await ours.take(has_lost=True)
    monkeypatch.setattr(store, "commit", refuse)
    await ours.take(has_lost=True)
    assert ours.has_turn
