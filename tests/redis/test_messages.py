"""As in Redis, channels belong to no database."""

import pytest
from redis.exceptions import ResponseError

from kvstore.cluster.replication.watches import Watches
from kvstore.common.redis_keys import NOTIFICATION, tag_of
from kvstore.errors import Unavailable
from kvstore.node import watching

pytestmark = pytest.mark.virtual_time

SPREAD = frozenset({1})


async def next_texts(hearing, count):
    return [(await hearing.get_message(timeout=60))["data"] for _ in range(count)]


@pytest.mark.parametrize("selected", [0, 1])
async def test_a_subscriber_hears_each_message_of_each_database_once(gateways, selected):
    here, there = [await gateways.open(SPREAD) for _ in range(2)]
    async with (await gateways.client(here, db=selected)).pubsub() as hearing:
        await hearing.subscribe("news")
        await hearing.psubscribe("ne*")
        assert await next_texts(hearing, 2) == [1, 2]
        for port, count in (here, 2), (there, 0):
            for number in 0, 1, 15:
                db = await gateways.client(port, db=number)
                assert await db.publish("news", "alone") == count
                for key in "{news}:last", "other":
                    transaction = db.pipeline().set(key, 1).publish("news", key)
                    assert await transaction.execute() == [True, count]
                texts = [b"alone"] * 2 + [b"{news}:last"] * 2 + [b"other"] * 2
                assert await next_texts(hearing, 6) == texts
        assert await hearing.get_message(timeout=1) is None


async def test_a_subscriber_hears_what_is_published_before_its_watch_resumes(gateways, db):
    (site,) = gateways.cluster.sites
    async with (await gateways.client(await gateways.open())).pubsub() as hearing:
        await hearing.subscribe("news")
        await hearing.get_message(timeout=60)
        await site.stop()
        await site.start()
        for text in "first", "second", "last":
            await db.publish("news", text)
        for text in b"first", b"second", b"last":
            assert await next_texts(hearing, 1) == [text]


async def test_a_subscriber_hears_nothing_twice_after_a_reset(gateways, db, monkeypatch):
    (site,) = gateways.cluster.sites
    async with (await gateways.client(await gateways.open())).pubsub() as hearing:
        await hearing.subscribe("news")
        await hearing.get_message(timeout=60)
        await db.publish("news", "old")
        assert await next_texts(hearing, 1) == [b"old"]
        monkeypatch.setattr(Watches, "_replay", lambda *_: None)  # the key log is too short
        await site.stop()
        await site.start()
        assert await hearing.get_message(timeout=20) is None
        await db.publish("news", "new")
        assert await next_texts(hearing, 1) == [b"new"]


async def test_select_keeps_subscriptions_and_pubsub_counts_all_databases(gateways):
    port = await gateways.open()
    db = await gateways.client(port, db=3)
    connection = await db.connection_pool.get_connection()
    for command in "SUBSCRIBE news", "PSUBSCRIBE ne*", "SELECT 4":
        await connection.send_command(*command.split())
        await connection.read_response(push_request=True)
    assert await db.pubsub_channels() == [b"news"]
    assert await db.pubsub_numsub("news") == [(b"news", 1)]
    assert await db.pubsub_numpat() == 1


async def test_a_transaction_whose_messages_are_lost_does_not_succeed(gateways, monkeypatch):
    db = await gateways.client(await gateways.open(SPREAD), db=1)
    await db.set("key", 1)
    (store,) = gateways.servers[0].gateway.stores
    commit = store.commit

    async def commit_unless_main(writes):
        if writes[0].key.startswith(tag_of(1, 0) + NOTIFICATION):
            raise Unavailable("no quorum")
        return await commit(writes)

    monkeypatch.setattr(store, "commit", commit_unless_main)
    with pytest.raises(ResponseError, match="may have been carried out"):
        await db.pipeline().set("key", 2).publish("news", "x").execute()


async def test_subscribers_do_not_use_up_the_watches_of_programs(gateways, monkeypatch):
    monkeypatch.setattr(watching, "WATCHES_MAX", 1)
    db = await gateways.client(await gateways.open())
    async with db.pubsub() as hearing:
        await hearing.subscribe("news")
        assert await hearing.get_message(timeout=60)
        async with gateways.servers[0].gateway.stores[0].client.watch("{room}") as watch:
            assert not watch.closed
