"""Histories of Redis clients: lists, numbers and transactions, checked for linearizability.

All keys of a *cell* are one object, because transactions connect them. Its state is a dictionary of
tuples and numbers, and each operation is one or several commands that happen at one moment. The
model below is that of Redis, in its plainest form. The search is that of all other histories
(`tests.simulation.checkers.linearizability`).
"""

import asyncio
from collections.abc import Iterator
from random import Random
from typing import Any, Final, NamedTuple

from redis import exceptions
from redis.asyncio import Redis
from redis.exceptions import ResponseError, WatchError

from tests.nemesis.ledger import Ledger
from tests.simulation.checkers.linearizability import Checker, Event, State

LISTS: Final = ("a", "b")
OPERATIONS: Final = 40
"""Operations on a cell: so few that the search can try their orders."""


class Commands(NamedTuple):
    """Commands that happen at one moment (answer: a list of their answers)."""

    calls: tuple[tuple[Any, ...], ...]


class Exchange(NamedTuple):
    """WATCH, GET and a MULTI that sets the number (answer: the old number; None if refused)."""

    value: int


Cell = dict[str, Any]


def execute(cell: Cell, call: tuple[Any, ...]) -> Any:
    """Carry out one command on a cell, and return its answer."""
    match call:
        case ("RPUSH", key, item):
            cell[key] = (*cell.get(key, ()), item)
            return len(cell[key])
        case ("LPUSH", key, item):
            cell[key] = (item, *cell.get(key, ()))
            return len(cell[key])
        case ("LPOP" | "RPOP" as name, key):
            items = cell.get(key, ())
            if not items:
                return None
            cell[key] = items[1:] if name == "LPOP" else items[:-1]
            return items[0 if name == "LPOP" else -1]
        case ("RPOPLPUSH", source, target):
            item = execute(cell, ("RPOP", source))
            if item is not None:
                execute(cell, ("LPUSH", target, item))
            return item
        case ("LRANGE", key, 0, -1):
            return list(cell.get(key, ()))
        case ("INCRBY", key, by):
            cell[key] = cell.get(key, 0) + by
            return cell[key]
    raise AssertionError(call)


class RedisChecker(Checker):
    """Checks operations on one cell."""

    def _after(self, op: Event, state: State, index: dict[str, int]) -> Iterator[State]:
        cell: Cell = dict(state[0] or ())  # type: ignore[arg-type]
        match op.action:
            case Commands(calls):
                answers = [execute(cell, call) for call in calls]
                agrees = op.ended is None or answers == op.answer
            case Exchange(value):
                agrees = op.ended is None or op.answer is None or op.answer == cell.get("n", 0)
                if op.ended is None or op.answer is not None:
                    cell["n"] = value
        if agrees:
            yield (tuple(sorted((key, held) for key, held in cell.items() if held != ())),)


class Customer:
    """A client that works on one cell after the other, and keeps its history."""

    def __init__(self, db: Redis, name: str, rng: Random) -> None:
        self._db, self._name, self._rng = db, name, rng
        self.ledger = Ledger()
        self.errors: list[Exception] = []
        self._numbers = iter(range(10**9))

    async def work(self, cell: str) -> None:
        """Do one operation."""
        action = self._draw()
        event = self.ledger.begin(self._name, cell, action)
        try:
            if isinstance(action, Exchange):
                answer = await self._exchange(cell, action.value)
            else:
                answer = await self._run(cell, action.calls)
        except exceptions.ConnectionError, exceptions.TimeoutError:
            return  # it may have happened
        except ResponseError as error:
            event.refused = "may have been carried out" not in str(error)
            self.errors.append(error)
            return
        self.ledger.end(event, answer)

    def _draw(self) -> Commands | Exchange:
        rng = self._rng
        one, other = rng.sample(LISTS, 2)
        item = f"{self._name}-{next(self._numbers)}"
        pushes = (rng.choice(("RPUSH", "LPUSH")), one, item)
        takes = (rng.choice(("LPOP", "RPOP")), other)
        return rng.choice(
            [
                Commands((pushes,)),
                Commands((takes,)),
                Commands((("RPOPLPUSH", one, other),)),
                Commands((("LRANGE", one, 0, -1),)),
                Commands((takes, pushes, ("INCRBY", "n", 1))),
                Commands((("LRANGE", one, 0, -1), ("LRANGE", other, 0, -1))),
                Exchange(rng.randrange(1_000, 10**9)),
            ]
        )

    async def _run(self, cell: str, calls: tuple[tuple[Any, ...], ...]) -> list[Any]:
        placed = [
            [name, *(f"{cell}/{part}" if part in (*LISTS, "n") else part for part in rest)]
            for name, *rest in calls
        ]
        if len(placed) == 1:
            return [await self._db.execute_command(*placed[0])]
        async with self._db.pipeline(transaction=True) as pipe:
            for call in placed:
                pipe.execute_command(*call)
            return await pipe.execute()

    async def _exchange(self, cell: str, value: int) -> int | None:
        async with self._db.pipeline(transaction=True) as pipe:
            await pipe.watch(f"{cell}/n")
            old = int(await pipe.get(f"{cell}/n") or 0)
            pipe.multi()
            pipe.set(f"{cell}/n", value)
            try:
                await pipe.execute()
            except WatchError:
                return None
            return old


async def work_on_cell(customers: list[Customer], cell: str) -> None:
    """Let customers do `OPERATIONS` operations side by side on a new cell."""

    async def some(customer: Customer) -> None:
        for _ in range(OPERATIONS // len(customers)):
            await customer.work(cell)

    await asyncio.gather(*map(some, customers))


def faults_in(customers: list[Customer]) -> list[list[Event]]:
    """Return the operations of each cell that no order explains."""
    return RedisChecker().faults([e for one in customers for e in one.ledger.events])
