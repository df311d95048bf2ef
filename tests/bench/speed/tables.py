"""Measure tables beside hand-written indexes and PostgreSQL, on many nodes, and at a large size."""

from __future__ import annotations

import asyncio
import random
import statistics
import sys
import time
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count, islice
from typing import TYPE_CHECKING, Any, Final

import click

import kvstore
from kvstore import keys, recipes
from tests.bench.common.figures import cpu_s
from tests.bench.common.loops import run_async
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.postgres import Postgres
from tests.bench.compare.postgres_phases import asyncpg
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster, running, stop
from tests.support.processes import pid_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from pathlib import Path

STORED: Final = 2_000
CITIES: Final = 20
PAGE: Final = 20
WRITERS: Final = 32
CALLS: Final = {"put": 100, "lookup": 2_000, "page": 100, "backfill": 1}
"""The calls of one round. A backfill indexes all stored records."""

INDEXES: Final[dict[str, Any]] = {"unique": ["email"], "index": ["city+created"]}


@dataclass
class User:
    """The record of all contestants."""

    id: int
    email: str
    city: str
    created: datetime


def user(number: int) -> User:
    """Return the user with this id."""
    created = datetime(2026, 1, 1, tzinfo=UTC) + timedelta(seconds=number)
    return User(number, f"user{number}@example.org", f"city{number % CITIES}", created)


def store(db: kvstore.Client, name: str, numbers: Iterable[int]) -> None:
    """Store records without index entries."""
    db.put_many({keys.join(name, number): user(number) for number in numbers})


def email_key(email: str) -> str:
    """Return the key of an entry in the hand-written unique index."""
    return keys.join("email", email)


def city_key(each: User, index: str = "by-city") -> str:
    """Return the key of an entry in the hand-written sorted index."""
    return keys.join(index, each.city, each.created, each.id)


def write_by_hand(tx: Any, new: User, holder: int | None, old: User | None) -> None:
    """Buffer the writes of a hand-written put, given what it has read."""
    assert holder in (None, new.id)
    if old is not None:
        tx.delete(email_key(old.email))
        tx.delete(city_key(old))
    tx.put(keys.join("hand", new.id), new)
    tx.put(email_key(new.email), new.id)
    tx.put(city_key(new), new.id)


class ByHand:
    """Indexes as a program would keep them without a table."""

    def __init__(self, db: kvstore.Client) -> None:
        self._db = db
        store(db, "hand", range(STORED))
        store(db, "hand-older", range(STORED))
        db.put_many(
            {key: n for n in range(STORED) for key in (email_key(user(n).email), city_key(user(n)))}
        )

    def put(self, new: User) -> None:
        """Store a record."""

        def run(tx: kvstore.Transaction) -> None:
            holder = tx.get(email_key(new.email))
            write_by_hand(tx, new, holder, tx.get(keys.join("hand", new.id), type=User))

        self._db.transact(run)

    def lookup(self, like: User) -> User | None:
        """Return the record with this address."""
        return self._db.get(keys.join("hand", self._db.get(email_key(like.email))), type=User)

    def page(self, like: User) -> list[User]:
        """Return the newest records of this city."""
        prefix = keys.prefix("by-city", like.city)
        entries = self._db.scan(prefix, ordered=True, reverse=True, limit=PAGE)
        return [*self._db.get_many([keys.join("hand", n) for _, n in entries], type=User).values()]

    def backfill(self, _: User) -> None:
        """Fill a new sorted index, in transactions of 500 records."""

        def fill(batch: list[str], tx: kvstore.Transaction) -> None:
            for each in tx.get_many(batch, type=User).values():
                tx.put(city_key(each, "older-by-city"), each.id)

        found = (key for key, _ in self._db.scan("hand-older:"))
        while batch := list(islice(found, 500)):
            self._db.transact(partial(fill, batch))

    def reset(self) -> None:
        """Undo the backfill."""
        self._db.delete_prefix("older-by-city:")


class ByTable:
    """The same calls as `ByHand`, on a table."""

    def __init__(self, db: kvstore.Client) -> None:
        self._db = db
        store(db, "user", range(STORED))
        store(db, "older", range(STORED))
        self._users = recipes.table(db, "user", type=User, **INDEXES)
        self._users.build()
        self.put = self._users.put

    def lookup(self, like: User) -> User | None:
        """Return the record with this address."""
        return self._users.find("email", like.email)

    def page(self, like: User) -> list[User]:
        """Return the newest records of this city."""
        return self._users.page("city+created", like.city, reverse=True, limit=PAGE).records

    def backfill(self, _: User) -> None:
        """Fill a new sorted index."""
        recipes.table(self._db, "older", type=User, index=["city+created"]).build()

    def reset(self) -> None:
        """Undo the backfill."""
        self._db.delete_prefix("older.")


class ByPostgres:
    """The same calls as `ByHand`, in SQL. They are coroutines."""

    def __init__(self, url: str) -> None:
        self.connection = run_async(asyncpg.connect(url, ssl=False))
        run_async(self._fill())

    async def _fill(self) -> None:
        await self.connection.execute(
            "create table users (id bigint primary key, email text unique, city text,"
            " created timestamptz); create index on users (city, created)"
        )
        rows = [(*vars(user(number)).values(),) for number in range(STORED)]
        await self.connection.copy_records_to_table("users", records=rows)
        await self.connection.execute("analyze users")

    async def put(self, new: User) -> None:
        """Store a record."""
        await self.connection.execute(
            "insert into users values ($1, $2, $3, $4) on conflict (id) do update"
            " set email = $2, city = $3, created = $4",
            *vars(new).values(),
        )

    async def lookup(self, like: User) -> User:
        """Return the record with this address."""
        query = "select * from users where email = $1"
        return User(*await self.connection.fetchrow(query, like.email))

    async def page(self, like: User) -> list[User]:
        """Return the newest records of this city."""
        query = f"select * from users where city = $1 order by created desc limit {PAGE}"
        return [User(*row) for row in await self.connection.fetch(query, like.city)]


def cpu_ms(pids: list[int], call: Callable[[User], Any], users: list[User]) -> float:
    """Return the CPU time of one call, in this process and in the servers."""

    async def await_all() -> None:
        for each in users:
            await call(each)

    before_s = cpu_s(*pids) + time.process_time()
    if asyncio.iscoroutinefunction(call):
        run_async(await_all())
    else:
        for each in users:
            call(each)
    return (cpu_s(*pids) + time.process_time() - before_s) * 1_000 / len(users)


def compare(
    where: str, db: kvstore.Client, pids: list[int], rounds: int, postgres: Postgres | None
) -> list[list[str]]:
    """Let the contestants take turns at each call, and return a row for each call."""
    contestants: list[tuple[Any, list[int]]] = [(ByHand(db), pids), (ByTable(db), pids)]
    with ExitStack() as stack:
        if postgres is not None:
            sql = ByPostgres(postgres.url)
            stack.callback(lambda: run_async(sql.connection.close()))
            contestants.append((sql, [*postgres.pids, sql.connection.get_server_pid()]))
        new_ids = count(STORED)
        rows = []
        for name, calls in CALLS.items():
            running = [each for each in contestants if hasattr(each[0], name)]
            times: list[list[float]] = [[] for _ in running]
            for number in range(1 + rounds):  # the first one warms up
                ids = (
                    islice(new_ids, calls) if name == "put" else random.sample(range(STORED), calls)
                )
                users = [*map(user, ids)]
                for at in range(len(running))[:: 1 if number % 2 else -1]:
                    contestant, servers = running[at]
                    times[at].append(cpu_ms(servers, getattr(contestant, name), users))
                    if name == "backfill":
                        contestant.reset()
            means = [statistics.mean(each[1:]) for each in times]
            hand, ours, *other = (f"{ms:#.3g}".rstrip(".") for ms in means)
            rows.append([where, name, hand, ours, f"{means[1] / means[0]:.2f}", *(other or [""])])
    return rows


def costs(folder: Path, rounds: int) -> str:
    """Compare the CPU time of each call."""
    with kvstore.open(folder / "embedded", timeout=CLIENT_TIMEOUT_S) as db:
        rows = compare("embedded", db, [], rounds, None)
    (folder / "postgres").mkdir()
    postgres = Postgres(folder / "postgres")
    try:
        postgres.start()
        with (
            running(new_cluster(folder / "cluster")) as cluster,
            kvstore.connect(cluster.url, timeout=CLIENT_TIMEOUT_S) as db,
        ):
            rows += compare("three nodes", db, [*map(pid_of, cluster.nodes)], rounds, postgres)
    finally:
        stop(postgres)
    return table(["store", "call", "by hand", "table", "ratio", "PostgreSQL"], rows)


async def write_concurrently(url: str, pids: list[int], rounds: int) -> list[list[str]]:
    """Return a row for hand-written puts and one for a table's, with the load of the nodes."""

    async def by_hand(new: User) -> None:
        async def run(tx: kvstore.AsyncTransaction) -> None:
            holder = await tx.get(email_key(new.email))
            write_by_hand(tx, new, holder, await tx.get(keys.join("hand", new.id), type=User))

        await db.transact(run)

    async def write(put: Callable[[User], Any]) -> None:
        for _ in range(per_writer):
            await put(user(next(new_ids)))

    new_ids, per_writer = count(), 20
    async with kvstore.connect_async(url, timeout=CLIENT_TIMEOUT_S) as db:
        users = recipes.table(db, "user", type=User, **INDEXES)
        await users.build()
        puts: dict[str, Callable[[User], Any]] = {"by hand": by_hand, "table": users.put}
        used_s = {name: [0.0] * len(pids) for name in puts}
        elapsed_s = dict.fromkeys(puts, 0.0)
        for name, put in [*puts.items()] * rounds:
            before_s = [*map(cpu_s, pids)]
            began_at = time.monotonic()
            await asyncio.gather(*(write(put) for _ in range(WRITERS)))
            elapsed_s[name] += time.monotonic() - began_at
            for at, pid in enumerate(pids):
                used_s[name][at] += cpu_s(pid) - before_s[at]
    total = rounds * WRITERS * per_writer
    return [
        [str(len(pids)), name, f"{total / elapsed_s[name]:.0f}"]
        + [f"{of(used_s[name]) * 1_000 / total:.2f}" for of in (statistics.mean, max)]
        for name in puts
    ]


def nodes(folder: Path, rounds: int) -> str:
    """Show how evenly the writes of one table load the nodes."""
    rows = []
    for size in 3, 12:
        with running(new_cluster(folder / str(size), nodes=size)) as cluster:
            rows += run_async(
                write_concurrently(cluster.url, [*map(pid_of, cluster.nodes)], rounds)
            )
    return table(["nodes", "indexes", "puts per second", "average node", "busiest node"], rows)


def size(folder: Path, records: int) -> str:
    """Run each long task once on a large embedded table."""
    rows = []
    with kvstore.open(folder / "large", durability="os", timeout=CLIENT_TIMEOUT_S) as db:
        for first in range(0, records, 10_000):
            store(db, "user", range(first, min(first + 10_000, records)))
        users = recipes.table(db, "user", type=User, **INDEXES)
        migrate = partial(users.migrate, lambda stored: {"plan": "free"} | stored)
        tasks: dict[str, Any] = {"build": users.build, "migrate": migrate, "repair": users.repair}
        for name, task in tasks.items():
            blocks: list[int] = []
            before_s = time.process_time()
            task(on_progress=lambda _, seen=blocks: seen.append(sys.getallocatedblocks()))
            used_s = time.process_time() - before_s
            click.echo(f"{name} took {used_s:.0f} s", err=True)
            half = (len(blocks) + 1) // 2
            peaks = [f"{max(part):,}" for part in (blocks[:half], blocks[-half:])]
            rows.append([f"`{name}`", f"{records:,}", f"{used_s:.0f} s", *peaks])
        if db.count("user.index:") != 2 * records:
            raise click.ClickException("the build has missed records")
    return table(["task", "records", "CPU time", "objects, first half", "second half"], rows)


@click.command(help=__doc__)
@click.option(
    "--part",
    "parts",
    multiple=True,
    type=click.Choice(["costs", "nodes", "size"]),
    help="Run only this part; may be repeated.",
)
@click.option("--rounds", default=6, type=click.IntRange(1), show_default=True)
@click.option("--records", default=1_000_000, type=click.IntRange(1), show_default=True)
@dir_option
@page_option
def main(
    parts: tuple[str, ...], rounds: int, records: int, parent: Path | None, page: Path | None
) -> None:
    """Run the benchmark."""
    with measuring(parent) as folder:
        if not parts or "costs" in parts:
            publish(page, "tables", costs(folder, rounds), f"{rounds} rounds.")
        if not parts or "nodes" in parts:
            publish(None, "tables-nodes", nodes(folder, rounds), f"{rounds} rounds.")
        if not parts or "size" in parts:
            publish(None, "tables-size", size(folder, records), "An embedded store.")


if __name__ == "__main__":
    main()
