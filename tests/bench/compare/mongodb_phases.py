"""The phases of MongoDB, on a collection with one document for each key.

One caller uses pymongo's blocking client, and many tasks share its asyncio client. Both have the
same methods, so a function that only returns the result of one call serves both.

The collection is clustered by key, which makes scans faster, but reads of scattered keys several
times slower. So batches have a second, ordinary collection. A batch of puts is a transaction, which
needs far less CPU time than a plain bulk write.

Transactions have snapshot isolation. That is enough for a transfer, which writes all that it reads.
A booking also writes a document for its flight, so that two bookings of one flight conflict.
"""

import random
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any, Final

from kvstore.cluster.operations import above_prefix
from tests.bench.common.loops import TASKS, run_async
from tests.bench.compare import ycsb
from tests.bench.compare.bookings import BOOKING_TASKS, any_seat, next_ticket
from tests.bench.compare.cases import CASES, SORTED_PAGE
from tests.bench.compare.sorted_pages import pages_phase
from tests.bench.compare.store import Entrant
from tests.bench.compare.tasks import blocking_phase, concurrent_phases, tasks_phase
from tests.bench.compare.transfers import ACCOUNT_PREFIX, AMOUNT, BALANCE, TRANSFER_TASKS, any_two
from tests.bench.speed.phases import COUNTER
from tests.support.local_clusters import CLIENT_TIMEOUT_S

try:
    pymongo: Any = import_module("pymongo")
except ImportError:  # reported as `Missing`
    pymongo = None

from collections.abc import Callable, Mapping

from tests.bench.compare.store import Load, Phase

BATCH_KEYS: Final = 100
DURABLE: Final = {"w": "majority", "journal": True}
OPTIONS: Final = {
    **DURABLE,
    "directConnection": True,
    "socketTimeoutMS": 1_000 * CLIENT_TIMEOUT_S,
    "retryWrites": False,  # saves the servers a second write for each put
    "maxConnecting": TASKS,
    # The event loop runs only during phases, so a heartbeat could time out between them.
    "serverMonitoringMode": "poll",
    "heartbeatFrequencyMS": 24 * 3_600_000,
}
LINEARIZABLE: Final = "linearizable"
MAJORITY: Final = "majority"
CHOSEN_CASES: Final = frozenset(
    name for name, case in CASES.items() if not (case.has_tag or case.during_compaction)
)
"""A tag means nothing to MongoDB, and it does not compact by itself."""

_write_numbers: Final = count()


class Clients:
    """The clients that are measured, each as its collection for each read concern."""

    def __init__(self) -> None:
        self._blocking: dict[str, Any] = {}
        self._shared: dict[str, Any] = {}

    def connect(self, primary: str) -> None:
        """Connect both clients, and create the collection."""
        self._blocking = _collections(pymongo.MongoClient(primary, **OPTIONS))
        self._blocking[MAJORITY].database.create_collection(
            "kv", clusteredIndex={"key": {"_id": 1}, "unique": True}
        )
        self._shared = _collections(pymongo.AsyncMongoClient(primary, **OPTIONS))
        # Its background tasks must start here, because a phase ends those that it starts.
        run_async(self._shared[MAJORITY].database.command("ping"))

    def close(self) -> None:
        """Close the clients that are connected."""
        if self._shared:
            run_async(self._shared[MAJORITY].database.client.close())
        if self._blocking:
            self._blocking[MAJORITY].database.client.close()

    def fill(self, load: Load) -> None:
        """Store every key once."""
        values = dict.fromkeys(load.numbers, BALANCE) | dict.fromkeys(load.stored, load.value)
        kv = self._blocking[MAJORITY]
        _insert_many(kv, values)
        if len(load.value) == CASES[f"get_many-{BATCH_KEYS}"].value_bytes:
            _insert_many(kv.batches, dict.fromkeys(load.stored, load.value))

    def entrants(self) -> list[Entrant]:
        """Make the entrants. Writes and transactions are the same for both, so they run once."""
        return [
            Entrant(
                "mongodb",
                client="pymongo, blocking and asyncio; without retryable writes, which is faster",
                promise="write: fsynced on 2 of 3; read of one key: linearizable",
                phases={**self._read_phases(LINEARIZABLE), **self._write_phases()},
                balances=self._balances,
                only_cases=CHOSEN_CASES,
            ),
            Entrant(
                "mongodb, majority reads",
                client="the same",
                promise="write: the same; read: not confirmed by a quorum",
                phases=self._read_phases(MAJORITY),
                only_cases=CHOSEN_CASES,
            ),
        ]

    def _balances(self) -> list[int]:
        accounts = _scan(self._blocking[MAJORITY], ACCOUNT_PREFIX, ACCOUNT_PREFIX)
        return [account["v"] for account in accounts]

    def _read_phases(self, concern: str) -> dict[str, Phase]:
        def get_many(load: Load) -> None:
            found = self._blocking[concern].batches.find({"_id": {"$in": load.draw(BATCH_KEYS)}})
            assert len(found.to_list()) == BATCH_KEYS

        return {
            "get": blocking_phase(lambda load: _get(self._blocking[concern], load)),
            f"get_many-{BATCH_KEYS}": blocking_phase(get_many, BATCH_KEYS),
            SORTED_PAGE: pages_phase(lambda *page: _scan(self._blocking[concern], *page)),
            **concurrent_phases("get", lambda load: _get(self._shared[concern], load)),
            **ycsb.phases(
                blocking=lambda: _ycsb_calls(self._blocking[concern]),
                connect=lambda: nullcontext(_ycsb_calls(self._shared[concern])),
            ),
        }

    def _write_phases(self) -> dict[str, Phase]:
        def put_many(load: Load) -> None:
            values = dict.fromkeys(load.draw(BATCH_KEYS), load.value)
            self._transact(lambda kv, session: _replace_many(kv.batches, values, session))

        return {
            "put": blocking_phase(lambda load: _put(self._blocking[MAJORITY], load)),
            f"put_many-{BATCH_KEYS}": blocking_phase(put_many, BATCH_KEYS),
            f"incr-one-key-{TASKS}-tasks": tasks_phase(lambda _: _incr(self._shared[MAJORITY])),
            "transfer": blocking_phase(lambda _: self._transact(_transfer, any_two())),
            f"transfer-{TRANSFER_TASKS}-tasks": tasks_phase(
                lambda _: self._async_transact(_async_transfer, any_two()), TRANSFER_TASKS
            ),
            "booking": blocking_phase(lambda _: self._transact(_book, *any_seat())),
            f"booking-{BOOKING_TASKS}-tasks": tasks_phase(
                lambda _: self._async_transact(_async_book, *any_seat()), BOOKING_TASKS
            ),
            **concurrent_phases("put", lambda load: _put(self._shared[MAJORITY], load)),
        }

    def _transact(self, function: Callable[..., Any], *arguments: object) -> None:
        """Call ``function(collection, *arguments, session)`` in a transaction, with retries."""
        kv = self._blocking[MAJORITY]
        with _session(kv) as session:
            session.with_transaction(partial(function, kv, *arguments))

    async def _async_transact(self, function: Callable[..., Any], *arguments: object) -> None:
        kv = self._shared[MAJORITY]
        async with _session(kv) as session:
            await session.with_transaction(partial(function, kv, *arguments))


def document(value: object) -> dict[str, object]:
    """Make a document that differs from all earlier ones.

    A phase always writes the same value, and MongoDB may skip a write that changes nothing.
    """
    return {"v": value, "n": next(_write_numbers)}


def replace_value(kv: Any, key: str, value: bytes) -> Any:
    """Write the value of a key, whether or not it exists."""
    return kv.replace_one({"_id": key}, document(value), upsert=True)


def _collections(client: Any) -> dict[str, Any]:
    return {
        concern: client.bench.kv.with_options(
            read_concern=pymongo.read_concern.ReadConcern(concern)
        )
        for concern in (LINEARIZABLE, MAJORITY)
    }


def _session(kv: Any) -> Any:
    return kv.database.client.start_session(causal_consistency=False)


def _get(kv: Any, load: Load) -> Any:
    return kv.find_one(random.choice(load.drawn))


def _put(kv: Any, load: Load) -> Any:
    return replace_value(kv, random.choice(load.drawn), load.value)


def _incr(kv: Any) -> Any:
    return kv.find_one_and_update({"_id": COUNTER}, {"$inc": {"v": 1}}, upsert=True)


def _insert_many(kv: Any, values: Mapping[str, object]) -> None:
    kv.insert_many(
        ({"_id": key, **document(value)} for key, value in values.items()), ordered=False
    )


def _replace_many(kv: Any, values: Mapping[str, object], session: Any) -> Any:
    writes = [
        pymongo.ReplaceOne({"_id": key}, document(value), upsert=True)
        for key, value in values.items()
    ]
    return kv.bulk_write(writes, ordered=False, session=session)


def _scan(kv: Any, prefix: str, start: str, limit: int = 0, session: Any = None) -> Any:
    keys = {"$gte": start, "$lt": above_prefix(prefix.encode()).decode()}
    return kv.find({"_id": keys}, sort=[("_id", 1)], limit=limit, session=session).to_list()


def _ycsb_calls(kv: Any) -> ycsb.Calls:
    return ycsb.Calls(kv.find_one, partial(replace_value, kv), partial(_scan, kv))


def _transfer(kv: Any, keys: list[str], session: Any) -> None:
    accounts = [kv.find_one(key, session=session) for key in keys]
    _replace_many(kv, _transfer_writes(*accounts), session)


async def _async_transfer(kv: Any, keys: list[str], session: Any) -> None:
    accounts = [await kv.find_one(key, session=session) for key in keys]
    await _replace_many(kv, _transfer_writes(*accounts), session)


def _transfer_writes(payer: Any, payee: Any) -> dict[str, int]:
    return {payer["_id"]: payer["v"] - AMOUNT, payee["_id"]: payee["v"] + AMOUNT}


def _book(kv: Any, flight: str, seat: str, session: Any) -> None:
    seats = _scan(kv, flight, flight, session=session)
    _replace_many(kv, _booking_writes(flight, seat, seats), session)


async def _async_book(kv: Any, flight: str, seat: str, session: Any) -> None:
    seats = await _scan(kv, flight, flight, session=session)
    await _replace_many(kv, _booking_writes(flight, seat, seats), session)


def _booking_writes(flight: str, seat: str, seats: list[Any]) -> dict[str, int]:
    ticket = next_ticket([one["v"] for one in seats])
    return {seat: ticket, f"last-ticket:{flight}": ticket}
