"""The load under which faults are measured. It notes each call, and finds lost writes.

In each round it writes new keys to every slot, with clients in their default settings: tasks of an
asyncio client put single keys, and threads with blocking clients put many keys at a time. A value
is the number of its round. In the end, every acknowledged write is read back.
`tests.bench.faults.pauses` says what the callers noticed.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from itertools import count
from random import Random
from typing import Final, NamedTuple, Self

import kvstore
from kvstore.client import AsyncClient
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import PartialFailure
from tests.bench.faults.pauses import Call, Observation, observe
from tests.bench.faults.read_back import wrong_keys

TASKS: Final = 8
THREADS: Final = 2
BATCH_KEYS: Final = 64
VALUE_PADDING: Final = "x" * 88


class FailedCall(NamedTuple):
    """A call that raised an error, with its begin and end on the monotonic clock."""

    begin: float
    end: float
    error: Exception

    def __str__(self) -> str:
        return f"{type(self.error).__name__}: {self.error}"


def one_key_per_slot(slot_count: int, prefix: str) -> list[str]:
    """Find one key for each slot, in the order of the slots."""
    found: dict[int, str] = {}
    number = 0
    while len(found) < slot_count:
        key = f"{prefix}{number}"
        found.setdefault(slot_of(key.encode(), slot_count), key)
        number += 1
    return [found[slot] for slot in range(slot_count)]


class Load:
    """The callers, as a context manager.

    Args:
        url: The cluster.
        slot_count: Its number of slots.
        rest_s: How long a caller rests after each call.
        small: Make only the calls of single keys, and let half of them be gets.
        overwrite: Use the same keys in each round, so that the store keeps its size. Such a load
            cannot find lost writes.
    """

    def __init__(
        self,
        url: str,
        slot_count: int = FOUNDING_SLOT_COUNT_DEFAULT,
        rest_s: float = 0.0,
        *,
        small: bool = False,
        overwrite: bool = False,
    ) -> None:
        self._overwrites = overwrite
        self._is_small = small
        self._url = url
        self._rest_s = rest_s
        self._slot_count = slot_count
        self._single = one_key_per_slot(slot_count, "one:")
        self._many = one_key_per_slot(slot_count, "many:")
        self._stopping = threading.Event()
        self._pool = ThreadPoolExecutor(1 + THREADS)
        self._callers: list[Future[None]] = []
        self.calls: list[Call] = []
        self.errors: list[FailedCall] = []
        self.acknowledged: dict[str, int] = {}

    def __enter__(self) -> Self:
        """Start the callers."""
        self._callers = [self._pool.submit(lambda: asyncio.run(self._singles()))]
        for number in range(0 if self._is_small else THREADS):
            self._callers.append(self._pool.submit(self._batches, number))
        return self

    def __exit__(self, *_: object) -> None:
        """Stop the callers after their current calls. If a caller has crashed, raise its error."""
        self._stopping.set()
        self._pool.shutdown()
        for caller in self._callers:
            caller.result()

    def _key(self, tag: str, number: int) -> str:
        """Return the key that the round with this number writes to the slot of ``tag``."""
        return tag if self._overwrites else f"{{{tag}}}{number}"

    async def _singles(self) -> None:
        async with kvstore.connect_async(self._url) as client:
            await asyncio.gather(*(self._call_singles(client, n) for n in range(TASKS)))

    async def _call_singles(self, client: AsyncClient, mine: int) -> None:
        slots = list(range(mine, self._slot_count, TASKS))
        rng = Random(mine)
        rng.shuffle(slots)
        for number in count(1):
            for slot in slots:
                if self._stopping.is_set():
                    return
                begin = time.monotonic()
                is_read = self._is_small and rng.random() < 0.5
                try:
                    await self._call(client, self._single[slot], number, is_read=is_read)
                except Exception as error:  # also a bug of the client, which must be reported
                    self._note_error(begin, error)
                    continue
                self.calls.append(Call(begin, time.monotonic(), (slot,), is_read))
                await asyncio.sleep(self._rest_s)

    async def _call(self, client: AsyncClient, tag: str, number: int, *, is_read: bool) -> None:
        if is_read:
            await client.get(self._key(tag, number - 1))
            return
        key = self._key(tag, number)
        await client.put(key, [number, VALUE_PADDING])
        self.acknowledged[key] = number

    def _batches(self, mine: int) -> None:
        slots = list(range(mine, self._slot_count, THREADS))
        Random(mine).shuffle(slots)
        with kvstore.connect(self._url) as client:
            number = 0
            while True:
                number += 1
                for at in range(0, len(slots), BATCH_KEYS):
                    if self._stopping.is_set():
                        return
                    some = slots[at : at + BATCH_KEYS]
                    keys = [self._key(self._many[slot], number) for slot in some]
                    begin = time.monotonic()
                    try:
                        client.put_many({key: [number, VALUE_PADDING] for key in keys})
                    except PartialFailure as failure:
                        for of_key in failure.errors.values():
                            self._note_error(begin, of_key)
                        keys = [key for key in keys if key not in failure.errors]
                        some = [slot_of(key.encode(), self._slot_count) for key in keys]
                        if not keys:
                            continue
                    except Exception as error:
                        self._note_error(begin, error)
                        continue
                    self.calls.append(Call(begin, time.monotonic(), some))
                    self.acknowledged.update(dict.fromkeys(keys, number))
                    time.sleep(self._rest_s)

    def _note_error(self, begin: float, error: Exception) -> None:
        self.errors.append(FailedCall(begin, time.monotonic(), error.with_traceback(None)))

    def observe(self, begin: float, end: float) -> Observation:
        """Evaluate the calls that overlap with a window."""
        calls = self.calls.copy()
        return observe(calls, begin, end, sum(begin <= call.begin <= end for call in self.errors))

    def during(self, work: Callable[[], object]) -> Observation:
        """Call a function, and evaluate the calls of that time."""
        begin = time.monotonic()
        work()
        return self.observe(begin, time.monotonic())

    def summary(self, lost: list[str]) -> str:
        """Say how many writes there were, with the result of `lost` and the first errors."""
        writes = sum(len(call.slots) for call in self.calls if not call.is_read)
        lines = [f"{writes:,} acknowledged writes, {len(lost)} lost, {len(self.errors)} errors"]
        return "\n".join([*lines, *(f"    {call}" for call in self.errors[:3])])

    def lost(self) -> list[str]:
        """List the keys whose acknowledged write is not in the store."""
        assert not self._overwrites, "later writes would hide a loss"
        expected = {key: [number, VALUE_PADDING] for key, number in self.acknowledged.items()}
        with kvstore.connect(self._url, timeout=30) as client:
            return wrong_keys(client, expected)
