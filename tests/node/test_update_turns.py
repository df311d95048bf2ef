"""Callers of `update` on one key take turns, so each makes only one or two attempts."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context
from itertools import count
from types import SimpleNamespace
from typing import Any

import pytest

import kvstore
from kvstore.cluster.operations import Absent, Conflict, Done, Get, Put
from kvstore.node.routing.update_turns import TURN_MS_MAX, UpdateTurns
from tests.support.node_harness import running
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time

CALLERS = 100
ROUNDS = 3


@pytest.mark.long
async def test_each_of_many_callers_succeeds_after_a_few_attempts() -> None:
    attempts = 0

    def add(value: int | None) -> int:
        nonlocal attempts
        attempts += 1
        return (value or 0) + 1

    async def caller(url: str) -> None:
        async with kvstore.connect_async(url) as db:
            for _ in range(ROUNDS):
                await db.update("counter", add, timeout=60)

    async with running() as node:
        url = f"kv://127.0.0.1:{node.port}"
        await asyncio.gather(*(caller(url) for _ in range(CALLERS)))
        async with kvstore.connect_async(url) as db:
            assert await db.get("counter") == CALLERS * ROUNDS
    assert attempts <= 3 * CALLERS * ROUNDS


class Clock:
    now_ms = 0

    def __call__(self) -> int:
        return self.now_ms


NUMBERS = count()


def reader(number: int | None = None) -> Any:
    number = next(NUMBERS) if number is None else number
    request = SimpleNamespace(ops=[Get(b"k", turn_ms=100)], client=7, number=number, offsets=[])
    caller = SimpleNamespace(is_open=True)
    pending = SimpleNamespace(request=request, results=[None], caller=caller, deadline_ms=5_000)
    return pending, 0


def test_a_turn_ends_with_a_write_or_with_its_time() -> None:
    clock = Clock()
    turns = UpdateTurns(clock, 16)
    first, second, third, gone, answered = reader(), reader(), reader(), reader(), reader()
    read, write = Get(b"k", turn_ms=100), Put(b"k", b"")  # type: ignore[arg-type]
    assert not turns.must_wait(first, read)
    for ticket in (gone, answered, second, third):
        assert turns.must_wait(ticket, read)
    gone[0].caller.is_open = False
    answered[0].results[0] = Absent()
    assert not turns.must_wait(reader(), Get(b"another", turn_ms=100))
    assert turns.after([write], [Conflict(b"")]) == [], "nothing was written"
    assert turns.after([Put(b"x", b""), write], [Done(b""), Done(b"")]) == [second]  # type: ignore[arg-type]
    clock.now_ms = 99
    assert turns.overdue() == []
    clock.now_ms = 100
    assert turns.overdue() == [third], "the second did not write in time"
    clock.now_ms = 200
    assert turns.overdue() == []
    assert not turns.open


def test_a_turn_skips_callers_whose_time_is_over() -> None:
    clock = Clock()
    turns = UpdateTurns(clock, 16)
    read, write = Get(b"k", turn_ms=100), Put(b"k", b"")  # type: ignore[arg-type]
    late, in_time = reader(), reader()
    late[0].deadline_ms = 1_020
    for ticket in (reader(), late, in_time):
        turns.must_wait(ticket, read)
    clock.now_ms = 1_000
    assert turns.after([write], [Done(b"")]) == [in_time]


def test_a_caller_that_asks_again_keeps_its_place() -> None:
    turns = UpdateTurns(Clock(), 16)
    read, write = Get(b"k", turn_ms=100), Put(b"k", b"")  # type: ignore[arg-type]
    assert not turns.must_wait(reader(1), read)
    assert turns.must_wait(reader(2), read)
    assert turns.must_wait(reader(3), read)
    again = reader(2)
    assert turns.must_wait(again, read)
    assert not turns.must_wait(reader(1), read), "it is its turn"
    assert turns.after([write], [Done(b"")]) == [again]
    assert turns.after([write], [Done(b"")])[0][0].request.number == 3
    assert turns.after([write], [Done(b"")]) == []


def test_a_dead_caller_holds_others_up_for_a_second_at_most() -> None:
    clock = Clock()
    turns = UpdateTurns(clock, 16)
    assert not turns.must_wait(reader(), Get(b"k", turn_ms=1 << 40))
    clock.now_ms = TURN_MS_MAX
    assert not turns.must_wait(reader(), Get(b"k", turn_ms=100))


async def test_threads_that_wait_for_a_turn_leave_connections_to_others() -> None:
    """The caller whose turn it is needs a connection for its write."""
    async with running() as node:
        url = f"kv://127.0.0.1:{node.port}"

        def work() -> int:
            with kvstore.connect(url, timeout=60) as db, ThreadPoolExecutor(40) as threads:
                calls = [threads.submit(db.update, "c", lambda n: (n or 0) + 1) for _ in range(80)]
                assert db.get("other") is None
                return max(call.result() for call in calls)

        with ThreadPoolExecutor(1) as thread:
            assert await asyncio.get_running_loop().run_in_executor(thread, work) == 80


@pytest.mark.parametrize("error", [LookupError, KeyboardInterrupt])
@pytest.mark.parametrize("call", ["update", "transact"])
async def test_a_blocking_caller_whose_function_raises_gives_up_its_turn(
    call, error, monkeypatch
) -> None:
    monkeypatch.setattr("kvstore.client.turns.RELEASE_S_MAX", WAIT_S)

    def work() -> None:
        def change(value: int | None) -> int:
            if turns.open:
                raise error
            return Context().run(rival.incr, "k")

        with (
            kvstore.connect(url, timeout=WAIT_S) as db,
            kvstore.connect(url, timeout=WAIT_S) as rival,
        ):
            calls = {
                "update": lambda: db.update("k", change),
                "transact": lambda: db.transact(lambda tx: tx.put("k", change(tx.get("k")))),
            }
            with pytest.raises(error):
                calls[call]()

    async with running() as node:
        url = f"kv://127.0.0.1:{node.port}"
        turns = node.node.router._turns
        turns._now_ms = Clock()  # no turn expires
        with ThreadPoolExecutor(1) as thread:
            await asyncio.get_running_loop().run_in_executor(thread, work)
        assert not turns.open
