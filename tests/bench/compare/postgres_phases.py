"""The phases of PostgreSQL, on a table of keys and values and a table of numbers.

asyncpg prepares each statement once for each connection. It has no blocking interface, so a single
caller is one task.
"""

import random
from contextlib import nullcontext, suppress
from functools import partial
from importlib import import_module
from typing import Any, Final

from kvstore.cluster.operations import above_prefix
from tests.bench.common.loops import TASKS, repeat_async
from tests.bench.compare import ycsb
from tests.bench.compare.bookings import BOOKING_TASKS, any_seat, next_ticket
from tests.bench.compare.cases import SORTED_PAGE
from tests.bench.compare.sorted_pages import async_pages_phase
from tests.bench.compare.tasks import concurrent_phases, tasks_phase
from tests.bench.compare.transfers import ACCOUNTS, AMOUNT, BALANCE, TRANSFER_TASKS, any_two
from tests.bench.speed.phases import COUNTER

try:
    asyncpg: Any = import_module("asyncpg")
except ImportError:  # reported as `Missing`
    asyncpg = None

from collections.abc import Awaitable, Callable

from tests.bench.common.figures import Timing
from tests.bench.compare.store import Load, Phase
from tests.bench.compare.tasks import LoadCall

BATCH_KEYS: Final = 100

CREATE: Final = "create table if not exists {} (k text primary key, v {}) with (fillfactor = 80)"
"""The free space in each page lets most updates leave the index unchanged."""
OR_REPLACE: Final = "on conflict (k) do update set v = excluded.v"
GET: Final = "select v from kv where k = $1"
GET_MANY: Final = "select k, v from kv where k = any($1::text[])"
PUT: Final = f"insert into kv values ($1, $2) {OR_REPLACE}"
PUT_MANY: Final = f"insert into kv select * from unnest($1::text[], $2::bytea[]) {OR_REPLACE}"
SCAN: Final = "select k, v from kv where k >= $1 and k < $2 order by k limit $3"
FILL_NUMBERS: Final = "insert into numbers select unnest($1::text[]), $2 on conflict do nothing"
INCR: Final = "update numbers set v = v + 1 where k = $1 returning v"
GET_BALANCES: Final = "select v from numbers where k = any($1::text[])"
GET_BALANCE: Final = "select v from numbers where k = $1"
SET_BALANCES: Final = (
    "update numbers set v = case k when $1 then $3::bigint else $4::bigint end where k in ($1, $2)"
)
GET_TICKETS: Final = "select k, v from numbers where k >= $1 and k < $2 order by k"
SET_TICKET: Final = "update numbers set v = $2 where k = $1"


class Pool:
    """Connections that serve one task at a time. There must be one for each task.

    asyncpg's own pool would add work to each call, such as a reset of the connection.
    """

    def __init__(self) -> None:
        self.idle: list[Any] = []

    async def use(self, call: Callable[[Any], Awaitable[Any]]) -> Any:
        """Call a function with an idle connection, and return its result."""
        connection = self.idle.pop()
        try:
            return await call(connection)
        finally:
            self.idle.append(connection)

    async def close(self) -> None:
        """Close the idle connections."""
        while self.idle:
            await self.idle.pop().close()


class Tables:
    """The operations of the comparison as SQL statements."""

    def __init__(self, pool: Pool) -> None:
        self._pool = pool

    def fetch(self, statement: str, *arguments: object) -> Awaitable[Any]:
        """Run a statement as a transaction of its own, and return its rows."""
        return self._pool.use(lambda connection: connection.fetch(statement, *arguments))

    async def fill(self, load: Load) -> None:
        """Create any missing tables, and store the keys, accounts, seats and counter."""
        await self.fetch(CREATE.format("kv", "bytea"))
        await self.fetch(CREATE.format("numbers", "bigint"))
        await self.fetch(FILL_NUMBERS, [*load.numbers, COUNTER], BALANCE)
        await self.fetch(PUT_MANY, load.stored, [load.value] * len(load.stored))
        await self.fetch("vacuum analyze kv, numbers")

    async def balances(self) -> list[int]:
        """Read the balances of all accounts."""
        return [row["v"] for row in await self.fetch(GET_BALANCES, ACCOUNTS)]

    def phases(self) -> dict[str, Phase]:
        """Return the phases by the names of their operations."""
        calls = ycsb.Calls(
            get=lambda key: self.fetch(GET, key),
            put=lambda key, value: self.fetch(PUT, key, value),
            scan=self._scan,
        )
        return {
            "put": _one_caller(self._put),
            "get": _one_caller(self._get),
            f"put_many-{BATCH_KEYS}": _one_caller(self._put_many, BATCH_KEYS),
            f"get_many-{BATCH_KEYS}": _one_caller(self._get_many, BATCH_KEYS),
            SORTED_PAGE: async_pages_phase(self._scan),
            f"incr-one-key-{TASKS}-tasks": tasks_phase(lambda _: self.fetch(INCR, COUNTER)),
            "transfer": _one_caller(self._transfer),
            f"transfer-{TRANSFER_TASKS}-tasks": tasks_phase(self._transfer, TRANSFER_TASKS),
            "booking": _one_caller(self._book),
            f"booking-{BOOKING_TASKS}-tasks": tasks_phase(self._book, BOOKING_TASKS),
            **concurrent_phases("put", self._put),
            **concurrent_phases("get", self._get),
            **ycsb.phases(blocking=None, connect=lambda: nullcontext(calls)),
        }

    def _put(self, load: Load) -> Awaitable[object]:
        return self.fetch(PUT, random.choice(load.drawn), load.value)

    def _get(self, load: Load) -> Awaitable[object]:
        return self.fetch(GET, random.choice(load.drawn))

    def _put_many(self, load: Load) -> Awaitable[object]:
        return self.fetch(PUT_MANY, load.draw(BATCH_KEYS), [load.value] * BATCH_KEYS)

    async def _get_many(self, load: Load) -> None:
        assert len(await self.fetch(GET_MANY, load.draw(BATCH_KEYS))) == BATCH_KEYS

    def _scan(self, prefix: str, start: str, limit: int) -> Awaitable[Any]:
        return self.fetch(SCAN, start, above_prefix(prefix.encode()).decode(), limit)

    def _transfer(self, _: Load) -> Awaitable[object]:
        return self._pool.use(partial(_serializable, partial(_transfer, any_two())))

    def _book(self, _: Load) -> Awaitable[object]:
        return self._pool.use(partial(_serializable, partial(_book, *any_seat())))


async def _serializable(function: Callable[[Any], Awaitable[None]], connection: Any) -> None:
    """Run a function in a serializable transaction, with retries."""
    while True:
        with suppress(asyncpg.SerializationError, asyncpg.DeadlockDetectedError):
            async with connection.transaction(isolation="serializable"):
                await function(connection)
            return


async def _transfer(keys: list[str], connection: Any) -> None:
    payer, payee = [await connection.fetchval(GET_BALANCE, key) for key in keys]
    await connection.execute(SET_BALANCES, *keys, payer - AMOUNT, payee + AMOUNT)


async def _book(flight: str, seat: str, connection: Any) -> None:
    rows = await connection.fetch(GET_TICKETS, flight, above_prefix(flight.encode()).decode())
    await connection.execute(SET_TICKET, seat, next_ticket([ticket for _, ticket in rows]))


def _one_caller(call: LoadCall, keys_per_call: int = 1) -> Phase:
    def phase(load: Load, seconds: float) -> Timing:
        return repeat_async(partial(call, load), seconds, keys_per_call)

    return phase
