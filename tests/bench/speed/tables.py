"""Measure tables beside hand-written indexes, PostgreSQL and the last release, and when large."""

import inspect
import random
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any, Final

import click

import kvstore
from kvstore import keys, recipes
from tests.bench.common.figures import cpu_s
from tests.bench.common.loops import run_async
from tests.bench.common.page import page_option, publish, table
from tests.bench.common.runner import dir_option, measuring
from tests.bench.compare.postgres import Postgres
from tests.bench.compare.postgres_phases import asyncpg
from tests.bench.speed import table_client
from tests.bench.speed.side_by_side import ratio_cell
from tests.bench.speed.table_client import INDEXES, STORED, TASKS, User, user
from tests.support.earlier_release import LAST_RELEASE, running_from, source_of
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster, running, stop
from tests.support.paths import ROOT
from tests.support.processes import cpu_us, pid_of

PAGE: Final = 20
CALLS: Final = {"put": 100, "lookup": 2_000, "page": 100, "backfill": 1}
"""The calls of one round. A backfill indexes all stored records."""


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
        for number in range(STORED):  # a client's first writes in each slot cost more
            self.put(user(number))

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
            " created timestamptz, visits int); create index on users (city, created)"
        )
        rows = [(*vars(user(number)).values(),) for number in range(STORED)]
        await self.connection.copy_records_to_table("users", records=rows)
        await self.connection.execute("analyze users")

    async def put(self, new: User) -> None:
        """Store a record."""
        await self.connection.execute(
            "insert into users values ($1, $2, $3, $4, $5) on conflict (id) do update"
            " set email = $2, city = $3, created = $4, visits = $5",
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
    if inspect.iscoroutinefunction(call):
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


@contextmanager
def release_side(source: Path, folder: Path) -> Iterator[Callable[[str, int], float]]:
    """Start three nodes and a client from this source; yield what measures a round of theirs."""

    def cpu_ms_of(call: str, tasks: int) -> float:
        assert client.stdout is not None
        before_us = sum(map(cpu_us, pids))
        print(call, tasks, file=client.stdin, flush=True)
        records, client_s = map(float, client.stdout.readline().split())
        return ((sum(map(cpu_us, pids)) - before_us) / 1_000 + client_s * 1_000) / records

    cluster = new_cluster(folder)
    for node in cluster.nodes:
        node.prefix = running_from(source)
    with running(cluster):
        pids = [*map(pid_of, cluster.nodes)]
        command = [*running_from(source), sys.executable, table_client.__file__, cluster.url]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, text=True) as client:
            assert client.stdout is not None
            client.stdout.readline()
            yield cpu_ms_of


def beside_release(folder: Path, rounds: int) -> str:
    """Compare the CPU time of writes with the last release, which adds records only by `put`."""
    rows = []
    with (
        release_side(source_of(LAST_RELEASE, folder / "source"), folder / "old") as old,
        release_side(ROOT, folder / "new") as new,
    ):
        for tasks in 1, TASKS:
            for call in "put", "insert", "update, sorted field", "update, other field", "put_many":
                old_call = call if call.startswith("update") else "put"
                pairs = [(old(old_call, tasks), new(call, tasks)) for _ in range(rounds)]
                before, now = zip(*pairs, strict=True)
                medians = (f"{statistics.median(each):.2f}" for each in (before, now))
                rows.append([str(tasks), call, *medians, ratio_cell(now, before)])
    return table(["tasks", "call", "last release, ms", "now, ms", "ratio"], rows)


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
    type=click.Choice(["costs", "release", "size"]),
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
        if not parts or "release" in parts:
            settings = f"Median and range of {rounds} rounds, compared with commit {LAST_RELEASE}."
            publish(None, "tables-release", beside_release(folder, rounds), settings)
        if not parts or "size" in parts:
            publish(None, "tables-size", size(folder, records), "An embedded store.")


if __name__ == "__main__":
    main()
