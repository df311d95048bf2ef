"""WATCH: a transaction is refused after any change of a watched key."""

import pytest
from redis.exceptions import WatchError

from kvstore.redis.storage import absences

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def other(gateways, db):
    """A client of another gateway."""
    return await gateways.client(await gateways.open())


async def is_carried_out(db, change, queue=lambda pipe: pipe.set("done", 1)):
    """Whether a transaction that watches an absent key is carried out after a change."""
    async with db.pipeline() as pipe:
        await pipe.watch("absent", "there")
        await change()
        pipe.multi()
        queue(pipe)
        try:
            await pipe.execute()
        except WatchError:
            return False
        return True


async def test_a_key_that_was_absent_has_existed_meanwhile(db, other):
    for client in (db, other):

        async def make_and_delete(client=client):
            await client.set("absent", 1)
            await client.delete("absent")

        async def make_and_expire(client=client):
            await client.set("absent", 1, px=1)
            while await client.exists("absent"):
                pass

        for change in (make_and_delete, make_and_expire):
            assert not await is_carried_out(db, change)
            assert not await is_carried_out(db, change, lambda pipe: pipe.get("done"))
    assert not await db.exists("done")


async def test_other_keys_change(db, other):
    async def make_others():
        await other.set("other", 1)
        await other.delete("other", "absent")

    assert await is_carried_out(db, make_others)
    assert await is_carried_out(db, make_others, lambda pipe: pipe.get("done"))
    assert await is_carried_out(db, make_others, lambda pipe: pipe.set("absent", 1))
    assert await db.get("absent") == b"1"


async def test_hundreds_of_keys_are_made_at_once(db, other):
    names = [b"absent", *[b"%d" % number for number in range(absences.CREATED_KEYS_MAX)]]

    async def make_and_delete():
        await other.mset(dict.fromkeys(names, "x"))
        await other.delete(*names)

    assert not await is_carried_out(db, make_and_delete)
