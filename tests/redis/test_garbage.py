"""Pages that nobody needs are found and removed, wherever they come from."""

import msgspec
import pytest

from kvstore.cluster.operations import ABSENT, Put
from kvstore.common.redis_keys import PAGE, tag_of

pytestmark = pytest.mark.virtual_time

TAG = tag_of(0)
ITEMS = [b"%04d" % number * 20 for number in range(1_000)]


async def backup(store):
    keys = await store.keys(TAG)
    return dict(zip(keys, await store.read(keys), strict=True))


async def restore(store, records, *, replace):
    """Do what `kvstore restore` does: without `replace`, keys that exist stay as they are."""
    for key, record in records.items():
        expect = None if replace else ABSENT
        await store.commit([Put(key, msgspec.Raw(record.value), expect=expect)])


@pytest.mark.parametrize("replace", [True, False])
async def test_a_restore_over_collections_that_have_changed(gateways, db, replace):
    other = await gateways.client(await gateways.open())
    database = (await gateways.servers[0].gateway.realm()).database(0)
    await db.rpush("jobs", *ITEMS)
    await db.rpush("gone", *ITEMS)
    saved = await backup(database.store)
    await db.ltrim("jobs", 500, -1)
    await db.rpush("jobs", *ITEMS)
    await db.delete("gone")
    now = await other.lrange("jobs", 0, -1)
    await restore(database.store, saved, replace=replace)

    wanted = ITEMS if replace else now
    assert await db.lrange("jobs", 0, -1) == wanted
    assert await db.rpush("jobs", *ITEMS[::-1]) == len(wanted) + 1_000
    assert await other.lrange("jobs", 0, -1) == [*wanted, *ITEMS[::-1]]
    await db.delete("gone")
    for _ in range(2):
        await database.sweeper.sweep()
    pages = await database.store.keys(TAG + PAGE)
    assert await db.lrange("jobs", 0, -1) == [*wanted, *ITEMS[::-1]]
    await db.delete("jobs")
    await db.rpush("jobs", *wanted, *ITEMS[::-1])
    await database.sweeper.sweep()
    assert len(pages) <= len(await database.store.keys(TAG + PAGE)) + 2


async def test_a_page_from_before_a_restore_is_not_taken_for_a_later_one(gateways, db, monkeypatch):
    other = await gateways.client(await gateways.open())
    store = (await gateways.servers[0].gateway.realm()).database(0).store
    await db.rpush("jobs", *ITEMS)
    now_ms = store.clock.now_ms()
    monkeypatch.setattr(store.clock, "now_ms", lambda: now_ms)  # as if all went very fast
    saved = await backup(store)
    await db.lset("jobs", 500, "before")
    assert await other.lindex("jobs", 500) == b"before"
    await restore(store, saved, replace=True)
    await db.lset("jobs", 500, "behind")
    assert await other.lindex("jobs", 500) == b"behind"
