"""A transaction that other writers starve names the key that kept changing."""

import asyncio
from itertools import count

import pytest

import kvstore
from kvstore.client.aio import AsyncClient
from kvstore.client.core import ClientCore
from kvstore.client.transport.in_process import IN_PROCESS, InProcessTransport
from tests.support.node_harness import running

pytestmark = pytest.mark.virtual_time

KEYS = [f"user:{number}" for number in range(10)]


@pytest.fixture
async def clients():
    async with running() as harness:
        transport = InProcessTransport(harness.node)
        cores = [ClientCore([IN_PROCESS], token_aware=False) for _ in range(2)]
        db, other = (AsyncClient(core, transport, timeout=60) for core in cores)
        await db.put_many(dict.fromkeys(KEYS, 0))
        yield db, other


async def starve(clients, changed_in_run, run_s=0.3):
    """Return the error of a transaction during whose runs another client changes a key."""
    db, other = clients
    runs = count()
    changes = asyncio.Queue()

    async def write():
        while True:
            await other.incr(await changes.get())
            changes.task_done()

    async def rewrite(tx):
        for key, value in (await tx.get_many(KEYS)).items():
            tx.put(key, value + 1)
        changes.put_nowait(changed_in_run(next(runs)))
        await changes.join()
        await asyncio.sleep(run_s)

    writer = asyncio.create_task(write())
    with pytest.raises(kvstore.DeadlineExceeded) as raised:
        await db.transact(rewrite, timeout=3)
    writer.cancel()
    return str(raised.value)


@pytest.mark.parametrize("run_s", [0.07, 0.3, 1.1])
async def test_the_error_names_the_busy_key_instead_of_the_first(clients, run_s):
    error = await starve(clients, lambda _: "user:7", run_s)
    assert "The key 'user:7' changed during" in error
    assert "user:0" not in error


async def test_the_most_frequent_conflict_counts_instead_of_the_last(clients):
    error = await starve(clients, lambda run: "user:7" if run < 7 else "user:3")
    assert error.startswith("transaction on 'user:7'")
    assert "The key 'user:7' changed during 7 runs" in error


async def test_a_key_that_changed_once_is_not_called_busy(clients):
    assert "The key" not in await starve(clients, lambda run: KEYS[run], run_s=0.7)


async def test_a_transaction_in_the_waiting_line_names_the_key_that_it_waits_for(clients):
    db, _ = clients
    is_ahead = asyncio.Event()
    runs = count()

    async def ahead(tx):
        tx.put("user:7", await tx.get("user:7") + 1)
        if next(runs):
            is_ahead.set()
            await asyncio.sleep(0.9)
        else:
            with tx.outside():
                await db.put("user:7", 5)

    async def behind(tx):
        for key, value in (await tx.get_many(KEYS)).items():
            tx.put(key, value + 1)

    first = asyncio.create_task(db.transact(ahead))
    await is_ahead.wait()
    with pytest.raises(kvstore.DeadlineExceeded, match=r"^transaction on 'user:7'.*other writers"):
        await db.transact(behind, timeout=0.5)
    await first
