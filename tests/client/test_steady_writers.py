"""A read-only transaction within one tag finishes beside writers that never rest (rule 29)."""

import asyncio
from contextlib import asynccontextmanager
from contextvars import Context
from itertools import count

import pytest

import kvstore
from tests.support.cluster_harness import running_cluster
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.virtual_time, pytest.mark.long]

PRESENT = ["{t}a", "{t}b"]


@asynccontextmanager
async def beside_a_writer(cluster, monkeypatch):
    """Yield a client, before each of whose requests another client writes all `PRESENT` keys."""

    async def exchange(sends, deadline):
        write = writer.batch(dict.fromkeys(PRESENT, next(values)))
        await asyncio.create_task(write, context=Context())
        return await real(sends, deadline)

    url, values = f"kv://{cluster.sites[0].address}", count()
    async with (
        kvstore.connect_async(url, timeout=WAIT_S) as db,
        kvstore.connect_async(url, timeout=WAIT_S) as writer,
    ):
        real = db._driver.transport.exchange
        monkeypatch.setattr(db._driver.transport, "exchange", exchange)
        yield db


@pytest.mark.parametrize("absent", [0, 1, 998])
async def test_the_third_run_succeeds(tmp_path, monkeypatch, absent):
    async def audit(tx):
        assert next(runs) <= 3
        return await tx.get_many([*PRESENT, *(f"{{t}}{n}" for n in range(absent))])

    runs = count(1)
    async with running_cluster(tmp_path, "", "", "") as cluster:
        async with beside_a_writer(cluster, monkeypatch) as db:
            found = await db.transact(audit)
        assert found["{t}a"] == found["{t}b"]


async def test_a_loop_of_gets_succeeds_too(tmp_path, monkeypatch):
    async def audit(tx):
        assert next(runs) <= 6
        return [await tx.get(key) for key in (*PRESENT, "{t}absent", "{t}other")]

    runs = count(1)
    async with running_cluster(tmp_path, "", "", "") as cluster:
        async with beside_a_writer(cluster, monkeypatch) as db:
            first, second, *_ = await db.transact(audit)
        assert first == second


async def test_gets_of_unchanged_keys_do_not_move_the_snapshot(tmp_path, monkeypatch):
    async def report(tx):
        assert next(runs) <= 6
        return [await tx.get(key) for key in (*PRESENT, *quiet)]

    runs = count(1)
    quiet = {f"{{t}}quiet{n}": n for n in range(30)}
    async with running_cluster(tmp_path, "", "", "") as cluster:
        async with kvstore.connect_async(f"kv://{cluster.sites[0].address}") as other:
            await other.put_many(quiet, timeout=WAIT_S)
        async with beside_a_writer(cluster, monkeypatch) as db:
            first, second, *others = await db.transact(report)
    assert first == second
    assert others == [*quiet.values()]
