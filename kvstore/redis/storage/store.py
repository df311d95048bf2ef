"""The gateway's access to the cluster: multi-key reads, conditional batches, turns and watches."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from kvstore.client import AsyncClient, AsyncWatch, ClientCore
from kvstore.client.lowlevel import (
    AsyncDriver,
    Outcome,
    OwnId,
    StreamTransport,
    Target,
    Unsettled,
    operation_id_from_text,
    read_records,
    refuse,
    shown,
    validate_absent,
)
from kvstore.cluster.operations import (
    ABSENT,
    Absent,
    Atomic,
    Check,
    Conflict,
    Delete,
    Done,
    Found,
    Get,
    Put,
    PutManifest,
)
from kvstore.cluster.records import Record, decode_record
from kvstore.errors import AuthError
from kvstore.redis.storage.clock import Clock

type Write = Put | PutManifest | Delete | Check

SETTLING_ATTEMPTS_MAX: Final = 10
"""Limit on retries of a batch with an unknown outcome. Retries reuse the operation id."""


class Store:
    """The Redis gateway's client of the ringkv cluster, in which it stores all Redis data.

    Args:
        target: The cluster's addresses, the credentials, and the timeout of each call.
    """

    def __init__(self, target: Target) -> None:
        self._core = ClientCore(target.seeds)
        self._core.follows_directory = False  # the gateway's state belongs to one store
        transport = StreamTransport(
            connect_timeout=target.connect_timeout, credentials=target.credentials
        )
        self._driver = AsyncDriver(self._core, transport, target.timeout)
        self.client = AsyncClient(self._core, transport, timeout=target.timeout)
        self.clock = Clock(self.client)
        self.reads = 0
        """Number of read requests so far."""
        self.batches = 0
        """Number of batches so far."""

    async def close(self) -> None:
        """Close all connections."""
        await self.clock.close()
        await self._driver.close()
        await self.client.close()

    async def take_turn(self, key: bytes, turn_ms: int) -> None:
        """Acquire a short advisory lease on a key (a "turn"), waiting for earlier callers first.

        The key's primary node keeps the queue of callers. The lease ends when the key is written,
        or after `turn_ms` at the latest.
        """
        await self._driver.execute(Get(key, turn_ms=turn_ms), key, self._driver.deadline(None))

    async def read(self, keys: Sequence[bytes]) -> list[Record | None]:
        """Return the records of keys that share a slot. Writes may happen between their reads.

        Raises:
            KVError: a key could not be read.
        """
        records, _ = await self.read_snapshot(keys)
        return records

    async def read_snapshot(self, keys: Sequence[bytes]) -> tuple[list[Record | None], int]:
        """Ask for the records of keys that share a slot, as they were at one moment.

        Returns:
            All records, and how many of the first ones are from one moment.

        Raises:
            KVError: a key could not be read.
        """
        self.reads += 1
        deadline = self._driver.deadline(None)
        if len(keys) == 1:
            (key,) = keys
            return [_record(await self._driver.execute(Get(key), key, deadline), key)], 1
        outcomes, snapshot_count = await self._driver.run(self._core.read_snapshot(keys, deadline))
        return [*map(_record, outcomes, keys)], snapshot_count

    async def read_across_slots(
        self, keys: list[bytes], timeout_s: float | None
    ) -> list[Record | None]:
        """Return the records of keys in any slots. They are read in any order.

        Raises:
            KVError: a key could not be read.
        """
        return await self._read_across_slots(keys, self._driver.deadline(timeout_s))

    async def read_unchanged(
        self, keys: list[bytes], timeout_s: float
    ) -> list[Record | None] | None:
        """Return the records that keys in any slots had at one moment; None if one may be changing.

        The key logs must show no write of these keys between a validation before the read and one
        after it (rule 33). Unlike a second read, that notices a key that came and went.

        Raises:
            KVError: a key could not be read.
        """
        deadline = self._driver.deadline(timeout_s)
        run = self._driver.run
        before = await run(validate_absent(self._core, deadline, keys, lambda _: ABSENT))
        if before is None:
            return None
        (positions,) = before.positions
        records = await self._read_across_slots(keys, deadline)
        after = await run(validate_absent(self._core, deadline, keys, positions.__getitem__))
        return records if after is not None and after.changed is None else None

    async def _read_across_slots(self, keys: list[bytes], deadline: float) -> list[Record | None]:
        self.reads += 1
        found = await self._driver.run(read_records(self._core, deadline, keys))
        return [None if (raw := found[key]) is None else decode_record(raw) for key in keys]

    async def keys(self, prefix: bytes) -> list[bytes]:
        """Return all keys that begin with `prefix`, which must contain a complete hash ``{tag}``.

        The keys are read page by page, so the list is not a snapshot.
        """
        keys: list[bytes] = []
        cursor: str | None = None
        while True:
            page = await self.client.scan_page(prefix, limit=1_000, cursor=cursor, values=False)
            keys += [key.encode() if isinstance(key, str) else key for key in page.keys]
            cursor = page.cursor
            if cursor is None:
                return keys

    async def commit(self, writes: list[Write]) -> bytes | None:
        """Write all of a batch, or nothing if a condition is not met.

        Returns:
            The version that all written keys have now; None if a condition was not met.

        Raises:
            OutcomeUnknown: the batch may have been written.
            KVError: nothing was written.
        """
        self.batches += 1
        batch = Atomic([*writes])
        key = writes[0].key
        outcome = await self._driver.execute(batch, key, self._driver.deadline(None))
        for _ in range(SETTLING_ATTEMPTS_MAX):
            if type(outcome) is not Unsettled:
                break
            own = OwnId(operation_id_from_text(outcome.operation_id))
            settle = self._core.execute_one(batch, key, self._driver.deadline(None), own)
            outcome = await self._driver.run(settle)
        if type(outcome) is Done:
            return outcome.version
        if type(outcome) is Conflict:
            return None
        refuse(outcome, f"batch beginning with {shown(key)}")

    def watch(self, prefix: bytes) -> AsyncWatch:
        """Return an async context manager that streams the changes of the keys with a prefix.

        The watch starts when the ``async with`` block is entered.
        """
        return self.client.watch(prefix)


@contextmanager
def unless_forbidden() -> Iterator[None]:
    """Skip the rest of the block if the access token is valid, but lacks the right for a call."""
    try:
        yield
    except AuthError as error:
        if error.reason != "forbidden":
            raise


def _record(outcome: Outcome, key: bytes) -> Record | None:
    if type(outcome) is Found:
        return decode_record(outcome.record)
    if type(outcome) is Absent:
        return None
    refuse(outcome, f"get of {shown(key)}", reads=True)
