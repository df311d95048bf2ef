"""The workloads A to F of the Yahoo! Cloud Serving Benchmark (Cooper et al., SoCC 2010).

The mixes of operations and the popularity of keys are YCSB's. Unlike in YCSB, a record is one value
instead of ten fields, so an update replaces it whole.

A workload is a generator that yields the result of each call. With an asyncio client the results
are awaitables, so the same generator serves both kinds of client.
"""

import random
from collections.abc import AsyncIterator, Callable, Generator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from tests.bench.common.figures import Timing
from tests.bench.common.loops import Call, PhaseFailed, in_tasks, repeat
from tests.bench.compare.cases import YCSB_TASKS, prefix_of, zipf_weights
from tests.bench.compare.store import Load, Phase

type Steps = Generator[tuple[str, Any]]

MIXES: Final = {
    "A": {"read": 50, "update": 50},
    "B": {"read": 95, "update": 5},
    "C": {"read": 100},
    "D": {"read latest": 95, "insert": 5},
    "E": {"scan": 95, "insert": 5},
    "F": {"read": 50, "read and update": 50},
}
"""The operations of each workload, in percent."""

SCAN_KEYS_MAX: Final = 100


@dataclass(frozen=True)
class Calls:
    """A store's calls, either all blocking or all for asyncio."""

    get: Callable[[str], Any]
    put: Callable[[str, bytes], Any]
    scan: Callable[[str, str, int], Any] | None = None
    """Takes a prefix, the first key and a limit, and returns a list of records in key order."""


class Workload:
    """Chooses the operations and keys of one phase."""

    def __init__(self, letter: str, load: Load, calls: Calls) -> None:
        self._operations = [name for name, share in MIXES[letter].items() for _ in range(share)]
        self._load = load
        self._calls = calls
        self._oldest_first = [*load.stored]
        self._weights = zipf_weights(len(load.stored))

    def run(self) -> None:
        """Run one operation with a blocking client."""
        for kind, result in self._steps():
            _check(kind, result)

    async def run_async(self) -> None:
        """Run one operation with an asyncio client."""
        for kind, result in self._steps():
            _check(kind, await result)

    def _steps(self) -> Steps:
        calls, load = self._calls, self._load
        key = random.choice(load.drawn)
        match random.choice(self._operations):
            case "read":
                yield "get", calls.get(key)
            case "update":
                yield "put", calls.put(key, load.value)
            case "read and update":
                yield "get", calls.get(key)
                yield "put", calls.put(key, load.value)
            case "read latest":
                [age] = random.choices(range(len(self._weights)), cum_weights=self._weights)
                yield "get", calls.get(self._oldest_first[-1 - age])
            case "insert":  # at a random place in the order of keys
                new_key = f"{random.choice(load.stored)}-{random.getrandbits(48):x}"
                yield "put", calls.put(new_key, load.value)
                self._oldest_first.append(new_key)
            case "scan":
                assert calls.scan is not None
                yield "scan", calls.scan(prefix_of(key), key, random.randint(1, SCAN_KEYS_MAX))
            case unknown:
                raise AssertionError(unknown)


def _check(kind: str, result: object) -> None:
    if kind != "put" and not result:
        raise PhaseFailed(f"a {kind} did not find a stored record")


def phases(
    blocking: Callable[[], Calls] | None,
    connect: Callable[[], AbstractAsyncContextManager[Calls]],
    *,
    has_scans: bool = True,
) -> dict[str, Phase]:
    """Return the phases of all workloads, for one caller and for many tasks.

    Args:
        blocking: Returns the calls of the blocking client. If None, the one caller is a task.
        connect: Provides the calls of the asyncio client.
        has_scans: Whether the store can scan in key order.
    """

    @asynccontextmanager
    async def opened(letter: str, load: Load) -> AsyncIterator[Call]:
        async with connect() as calls:
            yield Workload(letter, load, calls).run_async

    def run(letter: str, callers: int, load: Load, seconds: float) -> Timing:
        if callers == 1 and blocking is not None:
            return repeat(Workload(letter, load, blocking()).run, seconds)
        return in_tasks(opened(letter, load), seconds, callers)

    found: dict[str, Phase] = {}
    for letter, mix in MIXES.items():
        if has_scans or "scan" not in mix:
            found[f"ycsb-{letter}"] = partial(run, letter, 1)
            found[f"ycsb-{letter}-{YCSB_TASKS}-tasks"] = partial(run, letter, YCSB_TASKS)
    return found
