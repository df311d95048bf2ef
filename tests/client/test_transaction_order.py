"""Callers on a busy key are served in order, and none of them can block the others."""

import asyncio
import sys
from contextlib import suppress
from itertools import count

import pytest

import kvstore
from kvstore.client.aio import AsyncClient
from kvstore.client.core import ClientCore
from kvstore.client.transactions import waiting_line
from kvstore.client.transport.in_process import IN_PROCESS


@pytest.fixture
async def db(tmp_path):
    async with kvstore.open_async(tmp_path, durability="os", timeout=60) as db:
        yield db


async def add(tx):
    number = await tx.get("{s}n", 0)
    await asyncio.sleep(0)
    tx.put("{s}n", number + 1)


async def most_overtaken(clients, function, commits):
    """Return the most commits of others during one call, when each client calls in a loop."""
    done, passed = 0, []

    async def call_in_a_loop(client):
        nonlocal done
        while done < commits:
            before = done
            await client.transact(function)
            passed.append(done - before)
            done += 1

    await asyncio.gather(*map(call_in_a_loop, clients))
    assert await clients[0].get("{s}n") == done
    return max(passed)


async def test_tasks_of_one_client_are_served_in_order(db):
    assert await most_overtaken([db] * 6, add, 60) <= 12


@pytest.mark.long
async def test_separate_clients_take_turns(db):
    cores = [ClientCore([IN_PROCESS], token_aware=False) for _ in range(6)]
    clients = [AsyncClient(core, db._driver.transport, timeout=60) for core in cores]
    assert await most_overtaken(clients, add, 200) <= 50


@pytest.mark.long
async def test_a_function_that_meets_the_conflict_in_a_read_keeps_its_place(db):
    async def add_to_both(tx):
        first = await tx.get("{s}m", 0)
        await add(tx)
        tx.put("{s}m", first + 1)

    assert await most_overtaken([db] * 6, add_to_both, 100) <= 18


class Stuck:
    """A transaction that loses once, and then hangs at the head of the line."""

    def __init__(self, db):
        self._db, self._runs, self.hangs = db, count(), asyncio.Event()
        self.task = asyncio.create_task(db.transact(self._run))

    async def _run(self, tx):
        await add(tx)
        if next(self._runs):
            self.hangs.set()
            await asyncio.Future()
        with tx.outside():
            await self._db.incr("{s}n")


async def test_callers_that_leave_the_line_block_nobody(db, monkeypatch):
    monkeypatch.setattr("kvstore.client.transactions.contention.RUN_S_MAX", 600)
    head, line = Stuck(db), db._core.process_local(waiting_line.WaitingLine)
    await head.hangs.wait()
    assert await db.transact(lambda tx: tx.get("{s}n")) == 1
    await db.transact(lambda tx: asyncio.sleep(0, tx.put("{s}other", 1)))
    with pytest.raises(kvstore.DeadlineExceeded):
        await db.transact(add, timeout=0.05)
    waiters = [asyncio.create_task(db.transact(add)) for _ in range(4)]
    while len(line._readers[b"{s}n"]) < 5:
        await db.get("{s}n")
    for task in (waiters[0], waiters[2], head.task):
        task.cancel()
    await asyncio.wait([*waiters, head.task])
    assert await db.get("{s}n") == 3
    assert (line._readers, db._core.running) == ({}, set())


async def test_a_commit_that_cannot_harm_earlier_callers_does_not_wait(db, monkeypatch):
    async def copy(tx):
        tx.put("{s}copy", await tx.get("{s}n"))

    monkeypatch.setattr("kvstore.client.transactions.contention.RUN_S_MAX", 600)
    head = Stuck(db)
    await head.hangs.wait()
    await db.transact(copy)
    assert await db.get("{s}copy") == 1
    head.task.cancel()
    await asyncio.wait([head.task])


async def test_a_function_that_hangs_is_overtaken(db, monkeypatch):
    monkeypatch.setattr("kvstore.client.transactions.contention.RUN_S_MAX", 0.02)
    head = Stuck(db)
    await head.hangs.wait()
    await db.transact(add)
    assert await db.get("{s}n") == 2
    head.task.cancel()
    await asyncio.wait([head.task])


@pytest.mark.long
def test_an_interrupt_at_any_line_leaves_later_transactions_intact(tmp_path):
    def fee(tx):
        tx.put("n", tx.get("n", 0) + 1)

    def outer(tx):
        tx.get("n")
        db.transact(fee, tx=tx)
        db.transact(fee, tx=tx)
        with tx.outside():
            db.get("n")

    tried = set()

    def interrupt_at_a_new_line(frame, event, _):
        if not any(part in frame.f_code.co_filename for part in ("transactions", "call_observers")):
            return None
        line = frame.f_code, frame.f_lineno, frame.f_back.f_lineno
        if event == "line" and line not in tried:
            tried.add(line)
            raise KeyboardInterrupt
        return interrupt_at_a_new_line

    with kvstore.open(tmp_path, durability="os", timeout=60) as db:
        line = db._core.process_local(waiting_line.WaitingLine)
        tracer, is_done = sys.gettrace(), False
        while not is_done:
            before = db.get("n", 0)
            with suppress(KeyboardInterrupt):
                sys.settrace(interrupt_at_a_new_line)
                db.transact(outer)
                is_done = True
            sys.settrace(tracer)
            for place in [*line._readers.get(b"n", ())]:
                assert place.expires_at <= db._core.now() + waiting_line.RUN_S_MAX
                line.leave(place)  # saves the wait
            db.transact(fee)
            assert db.get("n") - before in (1, 3)
    assert len(tried) > 200
