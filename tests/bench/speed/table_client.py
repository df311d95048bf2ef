"""The client of one release in `make bench NAME=tables`: it runs a round for each line of stdin."""

import asyncio
import random
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from itertools import count, islice
from typing import Any

import kvstore
from kvstore import recipes

STORED = 2_000
CITIES = 20
INDEXES: dict[str, Any] = {"unique": ["email"], "index": ["city+created"]}
TASKS = 32
ROUND_CALLS = {1: 100, TASKS: 10 * TASKS}
MANY = 2_000


@dataclass
class User:
    """The record of all contestants."""

    id: int
    email: str
    city: str
    created: datetime
    visits: int = 0


def user(number: int) -> User:
    """Return the user with this id."""
    created = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=number)
    return User(number, f"user{number}@example.org", f"city{number % CITIES}", created)


def moved(old: User) -> User:
    return replace(old, city=f"{old.city[:6]}-{random.random()}")


def visited(old: User) -> User:
    return replace(old, visits=old.visits + 1)


async def run_round(
    users: recipes.AsyncTable[User], new_ids: Iterator[int], call: str, tasks: int
) -> int:
    """Make the calls of one round, and return the number of records written."""
    if call == "put_many":
        await users.put_many(map(user, islice(new_ids, MANY)))
        return MANY

    async def work() -> None:
        for number in numbers:
            if call in ("put", "insert"):
                await getattr(users, call)(user(next(new_ids)))
            else:
                await users.update(number, moved if call == "update, sorted field" else visited)

    numbers = iter(random.sample(range(STORED), ROUND_CALLS[tasks]))
    await asyncio.gather(*(work() for _ in range(tasks)))
    return ROUND_CALLS[tasks]


async def serve(url: str) -> None:
    async with kvstore.connect_async(url, timeout=60) as db:
        users = recipes.table(db, "user", type=User, **INDEXES)
        await users.build()
        new_ids = count()
        for _ in range(STORED // ROUND_CALLS[TASKS] + 1):
            await run_round(users, new_ids, "put", TASKS)
        print(flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            call, _, tasks = line.rpartition(" ")
            before_s = time.process_time()
            records = await run_round(users, new_ids, call, int(tasks))
            print(records, time.process_time() - before_s, flush=True)


if __name__ == "__main__":
    asyncio.run(serve(sys.argv[1]))
