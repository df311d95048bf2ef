"""Published messages that are too long for the notification record."""

from random import Random

import pytest
from redis.exceptions import ResponseError

from kvstore.common.redis_keys import NOTIFICATION, OVERFLOW, tag_of
from kvstore.errors import KVError
from kvstore.redis import session
from kvstore.redis.commands import messages

pytestmark = pytest.mark.virtual_time

MIB = 1_048_576
LONG = Random(0).randbytes(MIB + 100)


@pytest.fixture
async def subscribers(gateways, db):
    """One subscriber at the gateway of `db`, and one at another gateway."""
    other = await gateways.client(await gateways.open())
    async with db.pubsub() as here, other.pubsub() as there:
        for subscriber in here, there:
            await subscriber.subscribe("news")
            await subscriber.get_message(timeout=60)
        yield here, there


async def received(subscriber, count):
    return [(await subscriber.get_message(timeout=60))["data"] for _ in range(count)]


async def test_a_long_result_is_stored_and_published_in_order(db, subscribers):
    transaction = db.pipeline().publish("news", "before").setex("result", 600, LONG)
    assert await transaction.publish("news", LONG).execute() == [1, True, 1]
    await db.publish("news", "after")
    for subscriber in subscribers:
        assert await received(subscriber, 3) == [b"before", LONG, b"after"]
    assert await db.keys() == [b"result"]


@pytest.mark.long
@pytest.mark.parametrize("sizes", [[MIB - 30], [MIB], [600_000] * 3, [9 * MIB]], ids=str)
async def test_messages_of_any_length_arrive_from_a_script(db, subscribers, sizes):
    texts = [Random(number).randbytes(size) for number, size in enumerate(sizes)]
    await db.eval(
        "for _, text in ipairs(ARGV) do redis.call('PUBLISH', 'news', text) end", 0, *texts
    )
    assert await received(subscribers[1], len(texts)) == texts


@pytest.mark.long
async def test_one_message_may_exceed_the_limit_on_unsent_bytes(db, subscribers, monkeypatch):
    monkeypatch.setattr(session, "UNSENT_BYTES_MAX", 1_000)
    await db.pipeline().publish("news", LONG * 12).publish("news", "next").execute()
    assert await received(subscribers[0], 2) == [LONG * 12, b"next"]


async def test_a_message_beyond_the_limit_is_refused(db, monkeypatch):
    monkeypatch.setattr(messages, "STRING_BYTES_MAX", 3)
    assert await db.publish("news", "abc") == 0
    with pytest.raises(ResponseError, match="the message has 4 bytes, the limit is 3"):
        await db.publish("news", "abcd")


async def test_the_record_has_the_short_messages_and_the_overflow_expires(gateways, db):
    await db.pipeline().publish("news", LONG).publish("news", "short").rpush("jobs", 1).execute()
    client = gateways.servers[0].gateway.stores[0].client
    (notification,) = [entry async for _, entry in client.scan_entries(tag_of(0) + NOTIFICATION)]
    _, found, filled = notification.value
    assert notification.expires_at is not None
    assert (found, filled) == ([[b"news", b"short"]], [b"jobs"])
    entries = [entry async for _, entry in client.scan_entries(tag_of(0) + OVERFLOW)]
    assert [entry.expires_at is not None for entry in entries] == [True, True]


@pytest.mark.long
@pytest.mark.parametrize("fault", ["expired", "cannot be read"])
async def test_a_lost_overflow_loses_only_the_long_message(
    gateways, db, subscribers, monkeypatch, caplog, fault
):
    store = gateways.servers[1].gateway.stores[0]
    read = store.read

    async def faulty_read(keys):
        if keys[0].startswith(tag_of(0) + OVERFLOW):
            if fault == "cannot be read":
                raise KVError("no node answers")
            await store.client.delete(keys[0])
        return await read(keys)

    monkeypatch.setattr(store, "read", faulty_read)
    await db.pipeline().publish("news", LONG).publish("news", "short").execute()
    await db.publish("news", "next")
    assert await received(subscribers[1], 2) == [b"short", b"next"]
    assert fault in caplog.text
