"""The estimate of ``INFO keyspace``."""

import asyncio

import pytest

from kvstore.errors import KVError
from kvstore.redis.storage import key_counts

pytestmark = pytest.mark.virtual_time


async def counts_become(db, expected):
    async with asyncio.timeout(60):
        while True:
            keyspace = await db.info("keyspace")
            if {name: fields["keys"] for name, fields in keyspace.items()} == expected:
                return
            await asyncio.sleep(key_counts.INTERVAL_S_MIN)


async def test_the_keys_of_each_database_are_counted(gateways, monkeypatch):
    monkeypatch.setattr(key_counts, "PAGE_KEYS", 4)
    port = await gateways.open(spread=frozenset({1}))
    plain, spread = [await gateways.client(port, db=number) for number in (10, 1)]
    for db in plain, spread:
        await db.mset(dict.fromkeys(range(9), 1))
        await db.rpush("with pages", *[b"x" * 100] * 200)
    await counts_become(plain, {"db1": 10, "db10": 10})
    assert (await plain.info())["db10"] == {"keys": 10, "expires": 0, "avg_ttl": 0}
    await plain.flushdb()
    await counts_become(plain, {"db1": 10})


async def test_info_answers_with_the_last_count_while_the_nodes_do_not(gateways, db, monkeypatch):
    await db.set("key", 1)
    await counts_become(db, {"db0": 1})
    scans, outage = [], asyncio.Event()

    async def scan_page(prefix, **_):
        scans.append(prefix)
        await outage.wait()
        raise KVError("no node answers")

    monkeypatch.setattr(gateways.servers[0].gateway.stores[0].client, "scan_page", scan_page)
    await asyncio.sleep(key_counts.INTERVAL_S_MIN)
    for _ in range(3):
        assert (await db.info())["db0"]["keys"] == 1
    outage.set()
    for _ in range(3):
        assert (await db.info())["db0"]["keys"] == 1
    assert len(scans) == 16
