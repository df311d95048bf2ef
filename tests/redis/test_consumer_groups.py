"""Consumer groups at work: waiting consumers, several gateways, and ids that only grow."""

import asyncio

import pytest
from redis.exceptions import ResponseError

from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_an_id_is_never_given_again(db):
    assert await db.xadd("log", {"a": 1}, id="5-1") == b"5-1"
    assert await db.xdel("log", "5-1") == 1
    assert await db.xlen("log") == 0
    assert await db.exists("log")
    with pytest.raises(ResponseError, match="equal or smaller"):
        await db.xadd("log", {"a": 1}, id="5-1")
    assert await db.xadd("log", {"a": 1}, id="5-*") == b"5-2"
    assert await db.xtrim("log", maxlen=0) == 1
    assert await db.xadd("log", {"a": 1}, id="5-*") == b"5-3"


async def test_a_waiting_consumer_gets_what_another_gateway_adds(gateways, db):
    other = await gateways.client(await gateways.open())
    await db.xgroup_create("jobs", "workers", mkstream=True)
    waiting = [
        asyncio.create_task(client.xreadgroup("workers", name, {"jobs": ">"}, count=1, block=0))
        for client, name in ((db, "ann"), (other, "bob"))
    ]
    ids = [await other.xadd("jobs", {"job": number}) for number in range(2)]
    answers = await asyncio.gather(*waiting)
    assert sorted(answer[b"jobs"][0][0][0] for answer in answers) == ids
    assert (await db.xpending("jobs", "workers"))["pending"] == 2
    assert await db.xack("jobs", "workers", *ids) == 2
    assert not await db.xreadgroup("workers", "ann", {"jobs": ">"}, block=10)


@pytest.mark.parametrize(
    ("ends", "error"),
    [
        (lambda db: db.xgroup_destroy("jobs", "workers"), "NOGROUP"),
        (lambda db: db.delete("jobs"), "the stream key no longer exists"),
        (lambda db: db.set("jobs", "text"), "the stream key no longer exists"),
        (lambda db: db.flushdb(), "the stream key no longer exists"),
    ],
    ids=["destroyed", "deleted", "replaced", "flushed"],
)
async def test_waiting_consumers_hear_that_their_group_is_gone(gateways, db, ends, error):
    await db.xgroup_create("jobs", "workers", mkstream=True)
    waiting = asyncio.create_task(db.xreadgroup("workers", "ann", {"jobs": ">"}, block=0))
    database = (await gateways.servers[0].gateway.realm()).database(0)
    await until(lambda: database.partition([b"jobs"]).waiting, "the consumer waits")
    await ends(db)
    with pytest.raises(ResponseError, match=error):
        await waiting


@pytest.mark.parametrize("command", ["DEL jobs", "RENAME jobs old"])
async def test_a_waiting_consumer_hears_that_another_gateway_has_deleted_its_stream(
    gateways, db, command
):
    other = await gateways.client(await gateways.open())
    await db.xgroup_create("jobs", "workers", mkstream=True)
    waiting = asyncio.create_task(db.xreadgroup("workers", "ann", {"jobs": ">"}, block=0))
    database = (await gateways.servers[0].gateway.realm()).database(0)
    await until(lambda: database.partition([b"jobs"]).waiting, "the consumer waits")
    await other.execute_command(*command.split())
    with pytest.raises(ResponseError, match="the stream key no longer exists"):
        await waiting


@pytest.mark.long
async def test_more_streams_can_be_deleted_at_once_than_a_notification_holds(db):
    names = [f"{number:04000}" for number in range(280)]
    for name in names:
        await db.xadd(name, {"a": 1})
    assert await db.delete(*names) == len(names)


@pytest.mark.long
async def test_no_job_is_lost_or_given_twice(gateways):
    """Consumers at three gateways; one dies with its job, which another one claims."""
    clients = [await gateways.client(await gateways.open()) for _ in range(3)]
    await clients[0].xgroup_create("jobs", "workers", mkstream=True)
    jobs = [b"%d" % number for number in range(60)]
    done = []

    async def work(client, name):
        while len(done) < len(jobs):
            got = await client.xreadgroup("workers", name, {"jobs": ">"}, count=2, block=50)
            for [entries] in got.values():
                for id_, fields in entries:
                    assert await client.xack("jobs", "workers", id_) == 1
                    done.append(fields[b"job"])

    await clients[0].xadd("jobs", {"job": jobs[0]})
    await clients[0].xreadgroup("workers", "dead", {"jobs": ">"})
    workers = [asyncio.create_task(work(one, f"w{n}")) for n, one in enumerate(clients * 2)]
    for job in jobs[1:]:
        await clients[int(job) % 3].xadd("jobs", {"job": job})
    _, [[id_, fields]], _ = await clients[1].xautoclaim("jobs", "workers", "alive", 0, count=1)
    assert await clients[1].xack("jobs", "workers", id_) == 1
    done.append(fields[b"job"])
    await asyncio.gather(*workers)
    assert sorted(done, key=int) == jobs
