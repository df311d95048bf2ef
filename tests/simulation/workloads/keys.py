"""The work of simulated clients, and the history that they record.

A workload client is a task that uses the production client. It works in bursts with rests between
them. It chooses operations of all kinds on a few keys, records when each began and how it ended,
and sometimes settles an unknown outcome by repeating the operation under its id. It records what
the library promised: a result, "nothing was written" (refused), or nothing (open).

A scan is recorded as a read of every key that it could have returned, with or without a value.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

from kvstore.client.aio import AsyncClient
from kvstore.errors import (
    DeadlineExceeded,
    KVError,
    OutcomeUnknown,
    Overloaded,
    PartialFailure,
    Unavailable,
    VersionConflict,
    WrongType,
)
from tests.simulation.checkers.linearizability import (
    Action,
    Batch,
    Condition,
    Conflicted,
    Delete,
    Event,
    Get,
    Glimpse,
    Incr,
    Mistyped,
    Put,
    Swap,
    Touch,
)
from tests.simulation.runtime.machines import Caller
from tests.simulation.runtime.process_loop import Universe, Violation

REFUSALS = (Unavailable, DeadlineExceeded, Overloaded)
TTL_S = 0.4
REST_LOOK_S = 1.0
JITTER_S = 0.3
"""Workload clients begin a round together, within this time."""
ODD_JOBS = ("put", "get", "glance", "update", "mixed", "remove")
"""Kinds of operations of an additional workload client in some seeds."""

EPOCH_S = 1.5
"""Keys are renamed after this time. The search for an order is exponential in the worst case, and a
hundred operations on a key show what a thousand would."""


class History:
    """All events, in the order in which they began."""

    def __init__(self, universe: Universe) -> None:
        self._universe = universe
        self._order = count(1)
        self.events: list[Event] = []
        self.glimpses: list[Glimpse] = []

    @property
    def now(self) -> float:
        """The virtual time in seconds."""
        return self._universe.now

    @property
    def newest_write(self) -> Event | None:
        """The newest operation, if it writes and has no answer yet."""
        newest = self.events[-1] if self.events else None
        if newest is None or newest.ended is not None or isinstance(newest.action, Get):
            return None
        return newest

    def keys(self) -> list[str]:
        """All keys that were ever used."""
        return sorted({key for event in self.events for key in event.keys})

    def lasting(self) -> dict[str, Any]:
        """Keys that are written only once, with their values."""
        return {
            event.key: event.action.value
            for event in self.events
            if event.key[0] == "b" and event.ended is not None and isinstance(event.action, Put)
        }

    def begin(self, client: str, key: str, action: Action) -> Event:
        """Record that an operation is about to be sent."""
        event = Event(client, key, action, next(self._order), self._universe.now)
        self.events.append(event)
        return event

    def end(self, event: Event, answer: Any) -> None:
        """Record an answer."""
        event.ended, event.ended_at = next(self._order), self._universe.now
        event.answer = answer

    def glimpse(self, key: str, value: Any) -> None:
        """Record what an eventual read returned."""
        self.glimpses.append(Glimpse(next(self._order), key, value))


class WorkloadClient:
    """One task that uses a client.

    Args:
        caller: The client.
        history: Receives the record.
        number: Its number among the workload clients that share the production client.
        keys: The keys that it uses; those of a batch share a slot.
        pause_seconds: Average time between two operations.
        kinds: Names of operations; one that appears twice is chosen twice as often.
        burst: Average number of operations before a rest.
        round_seconds: All workload clients rest until the next multiple of this time; 0: never.
        rng: The source of its randomness; the caller's if None.
    """

    def __init__(
        self,
        caller: Caller,
        history: History,
        number: int,
        keys: list[str],
        pause_seconds: float,
        kinds: list[str],
        *,
        burst: int = 1,
        round_seconds: float = 0.0,
        rng: Random | None = None,
    ) -> None:
        self._client: AsyncClient = caller.client
        self._rng: Random = rng or caller.rng
        self._history = history
        self._name = f"{caller.host}.{number}"
        self._keys = keys
        self._pause_seconds = pause_seconds
        self._kinds = kinds
        self._burst = burst
        self._jitter_seconds = JITTER_S
        self._round_seconds = round_seconds
        self._values = count(1)
        self._versions: dict[str, str] = {}
        self._actions: dict[str, Callable[[str], Awaitable[None]]] = {
            "put": self._put,
            "get": self._get,
            "incr": self._incr,
            "delete": self._delete,
            "cas": self._compare_and_set,
            "absent": self._if_absent,
            "ttl": self._expiring,
            "touch": self._touch,
            "batch": self._batch,
            "many": self._many,
            "scan": self._scan,
            "bulk": self._bulk,
            "glance": self._glance,
            "update": self._update,
            "mixed": self._mixed_batch,
            "remove": self._delete_many,
        }
        self.stopping = False

    async def run(self) -> None:
        """Work until it is told to stop."""
        rng = self._rng
        while not self.stopping:
            for _ in range(rng.randrange(2 * self._burst)):
                name = self._present(rng.choice(self._keys))
                await self._actions[rng.choice(self._kinds)](name)
                await asyncio.sleep(self._pause_seconds * 2 * rng.random())
                if self.stopping:
                    break
            else:
                await self._rest()

    async def _rest(self) -> None:
        """Rest until the next round, or until it is told to stop."""
        seconds = self._round_seconds
        if not seconds:
            return
        jitter_seconds = self._jitter_seconds * self._rng.random()
        until = (self._history.now // seconds + 1) * seconds + jitter_seconds
        while (left := until - self._history.now) > 0 and not self.stopping:  # noqa: ASYNC110
            await asyncio.sleep(min(left, REST_LOOK_S))

    async def read_all(self, keys: list[str], batch_timeout_s: float) -> None:
        """Read everything once more when all faults have ended.

        On slow disks, a batch can take longer than the client's own timeout.
        """
        lasting = self._history.lasting()
        alone = [key for key in keys if key not in lasting]
        together = [key for key in keys if key in lasting]
        for key in alone:
            await self._until_answered(1, self._get, key)
        get_many = partial(self._get_many, timeout=batch_timeout_s)
        for at in range(0, len(together), 50):
            some = together[at : at + 50]
            await self._until_answered(len(some), get_many, some)

    async def _until_answered(
        self, events: int, read: Callable[[Any], Awaitable[None]], about: Any
    ) -> None:
        answered = False
        while not answered:
            await read(about)
            answered = all(event.ended is not None for event in self._history.events[-events:])

    def _present(self, name: str) -> str:
        """Return the present name of a key."""
        return f"{name}@{self._history.now // EPOCH_S:.0f}"

    def _value(self) -> str:
        return f"{self._name}:{next(self._values)}"

    async def _observe(self, key: str, action: Action, call: Callable[..., Awaitable[Any]]) -> None:
        """Run and record an operation; ``call`` takes an operation id to settle, or None."""
        event = self._history.begin(self._name, key, action)
        operation_id: str | None = None
        for _ in range(2):
            try:
                answer = await call(operation_id)
            except VersionConflict as conflict:
                answer = Conflicted(conflict.current)
            except WrongType:
                answer = Mistyped()
            except OutcomeUnknown as unknown:
                operation_id = unknown.operation_id
                if self._rng.random() < 0.5:
                    continue
                return
            except REFUSALS as refusal:
                event.label = str(refusal)
                event.refused = operation_id is None
                return
            self._history.end(event, answer)
            return

    async def _put(self, key: str) -> None:
        value = self._value()

        async def call(operation_id: str | None) -> Any:
            self._versions[key] = version = await self._client.put(
                key, value, operation_id=operation_id
            )
            return version

        await self._observe(key, Put(value), call)

    async def _expiring(self, key: str) -> None:
        value = self._value()
        await self._observe(
            key,
            Put(value, None, TTL_S),
            lambda settle: self._client.put(key, value, ttl=TTL_S, operation_id=settle),
        )

    async def _compare_and_set(self, key: str) -> None:
        version, value = self._versions.get(key), self._value()
        if version is None:
            await self._get(key)
            return
        if self._rng.random() < 0.2:
            await self._observe(
                key,
                Delete(Condition(version=version)),
                lambda settle: self._client.delete(key, if_version=version, operation_id=settle),
            )
            return
        await self._observe(
            key,
            Put(value, Condition(version=version)),
            lambda settle: self._client.put(key, value, if_version=version, operation_id=settle),
        )

    async def _if_absent(self, key: str) -> None:
        value = self._value()
        await self._observe(
            key,
            Put(value, Condition(absent=True)),
            lambda settle: self._client.put(key, value, if_absent=True, operation_id=settle),
        )

    async def _get(self, key: str) -> None:
        async def call(_: str | None) -> Any:
            entry = await self._client.get_entry(key)
            if entry is None:
                self._versions.pop(key, None)
                return None
            self._versions[key] = entry.version
            return entry.value, entry.version

        await self._observe(key, Get(), call)

    async def _incr(self, key: str) -> None:
        by = self._rng.choice((1, 1, 1, 10))
        key = f"n:{key}" if self._rng.random() < 0.9 else key
        await self._observe(
            key, Incr(by), lambda settle: self._client.incr(key, by, operation_id=settle)
        )

    async def _delete(self, key: str) -> None:
        await self._observe(
            key, Delete(), lambda settle: self._client.delete(key, operation_id=settle)
        )

    async def _touch(self, key: str) -> None:
        ttl = self._rng.choice((None, TTL_S))
        await self._observe(
            key, Touch(ttl), lambda settle: self._client.touch(key, ttl, operation_id=settle)
        )

    async def _batch(self, key: str) -> None:
        tag = self._present(self._rng.choice(("x", "y")))
        names = [f"{{{tag}}}{n}" for n in range(3)]
        picked = sorted(self._rng.sample(names, self._rng.randrange(1, 4)))
        values = {name: self._value() for name in picked}
        writes = tuple((name, Put(value)) for name, value in values.items())
        await self._observe(
            picked[0],
            Batch(writes),
            lambda settle: self._client.batch(dict(values), operation_id=settle),
        )
        await self._get(self._rng.choice(names))

    async def _mixed_batch(self, key: str) -> None:
        """Write some keys of a slot, with and without a time to live, and delete one."""
        tag, ttl = (
            self._present(self._rng.choice(("x", "y"))),
            self._rng.choice((None, TTL_S)),
        )
        gone, *names = self._rng.sample([f"{{{tag}}}{n}" for n in range(3)], 3)
        values = {name: self._value() for name in names}
        puts = tuple((name, Put(value, None, ttl)) for name, value in values.items())
        await self._observe(
            gone,
            Batch(((gone, Delete()), *puts)),
            lambda settle: self._client.batch(values, deletes=[gone], ttl=ttl, operation_id=settle),
        )
        await self._get(gone)

    async def _update(self, key: str) -> None:
        """Read, change and write back, until no other client interferes."""
        value, event = self._value(), self._history.begin(self._name, key, Get())

        def change(before: Any) -> str:
            event.action = Swap(before, value)
            return value

        try:
            await self._client.update(key, change)
        except OutcomeUnknown:
            return
        except REFUSALS:  # also if others interfered until its time was over
            event.refused = True
            return
        self._history.end(event, None)

    async def _glance(self, key: str) -> None:
        """Read from any replica."""
        with suppress(*REFUSALS):
            entry = await self._client.get_entry(key, consistency="eventual")
            if entry is not None:
                self._history.glimpse(key, entry.value)

    async def _many(self, key: str) -> None:
        """Record a call with several keys as several operations."""
        names = [self._present(name) for name in self._keys]
        picked = self._rng.sample(names, min(len(names), 3))
        if self._rng.random() < 0.5:
            await self._get_many(picked)
        else:
            await self._put_many({name: self._value() for name in picked})

    async def _bulk(self, key: str) -> None:
        """Write many keys that were never used before."""
        number, many = next(self._values), self._rng.choice((3, 3, 3, 40))
        values = {f"b{self._name}:{number}:{n}": self._value() for n in range(many)}
        await self._put_many(values)
        if self._rng.random() < 0.5:
            await self._get_many(list(values))

    async def _put_many(self, values: dict[str, str]) -> None:
        puts = {name: Put(value) for name, value in values.items()}
        await self._each(puts, lambda: self._client.put_many(values))

    async def _delete_many(self, key: str) -> None:
        names = [self._present(name) for name in self._keys]
        await self._each(dict.fromkeys(names, Delete()), lambda: self._client.delete_many(names))

    async def _each(
        self, actions: Mapping[str, Action], call: Callable[[], Awaitable[object]]
    ) -> None:
        """Send independent operations in one call, each with its own outcome."""
        begun = {
            name: self._history.begin(self._name, name, action) for name, action in actions.items()
        }
        errors: dict[Any, KVError] = {}
        try:
            await call()
        except PartialFailure as failure:
            errors = failure.errors
        except REFUSALS as refusal:  # no node said where the slots are
            errors = dict.fromkeys(begun, refusal)
        for name, event in begun.items():
            error = errors.get(name)
            if error is None:
                self._history.end(event, None)  # it does not tell the version
            elif isinstance(error, REFUSALS):
                event.refused, event.label = True, str(error)
            elif not isinstance(error, OutcomeUnknown):
                raise error

    async def _scan(self, key: str) -> None:
        """Scan everything in pages of a few keys."""
        names = [self._present(name) for name in self._keys]
        names += [f"n:{name}" for name in names]
        begun = {name: self._history.begin(self._name, name, Get()) for name in names}
        lasting = self._history.lasting()
        found: dict[Any, tuple[Any, str]] = {}
        cursor: str | None = None
        limit = self._rng.choice((3, 100))
        ordered = self._rng.random() < 0.5
        try:
            while True:
                page = await self._client.scan_page("", ordered=ordered, limit=limit, cursor=cursor)
                for name, entry in zip(page.keys, page.entries, strict=True):
                    if name in found:
                        raise Violation(f"a scan named {name!r} twice")
                    found[name] = (entry.value, entry.version)
                if (cursor := page.cursor) is None:
                    break
        except REFUSALS:
            for event in begun.values():
                event.refused = True
            return
        if ordered and list(found) != sorted(found):
            raise Violation(f"an ordered scan is not sorted: {list(found)}")
        for name, event in begun.items():
            self._history.end(event, found.get(name))
        for name, answer in lasting.items():
            if found.get(name, (None,))[0] != answer:
                raise Violation(f"a scan missed {name!r}: {found.get(name)} instead of {answer!r}")

    async def _get_many(self, picked: list[str], **options: float) -> None:
        begun = [self._history.begin(self._name, name, Get()) for name in picked]
        try:
            found = await self._client.get_many(picked, **options)
        except (PartialFailure, *REFUSALS):
            for event in begun:
                event.refused = True
            return
        for event in begun:
            value = found.get(event.key)
            self._history.end(event, None if value is None else (value, None))
