"""One measurement: what a row may use, how its call is timed, and how its result is checked."""

import random
import reprlib
import resource
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from typing import Any, Final

import psutil

from tests.bench.common.loops import PhaseFailed
from tests.bench.features.stores import Access
from tests.support.processes import cpu_us

ROUNDS: Final = 5
SLOW_US: Final = 1e6
"""A call that takes this long is measured once, without a warm-up."""
FILL_KEYS: Final = 5_000
VALUE: Final = "0123456789" * 10


@dataclass(frozen=True)
class Cost:
    """The time of one call."""

    cpu_us: float
    """Of this process, the commands that it runs, and the servers of the store."""
    elapsed_us: float


class Trial:
    """One row, through one interface, at one size.

    Attributes:
        size: The size of the input, in the unit of the row.
        name: A key, prefix or name that nothing else in the store uses.
        folder: An empty folder, on the disk of the stores.
        direct: The fastest client of the same store, which prepares data and checks results.
        cluster: The store, if it is our cluster.
        url: The address of that cluster.
        calls: How often the timed function has been called.
    """

    def __init__(self, access: Access, size: int, name: str, folder: Path, seconds: float) -> None:
        self.size = size
        self.name = name
        self.folder = folder
        self.direct: Any = access.direct
        self.cluster = access.cluster
        self.url = access.cluster.url if access.cluster else ""
        self.calls = 0
        self.cost: Cost | None = None
        self.is_checked = False
        self._access = access
        self._seconds = seconds
        self._pids = _with_children(access.pids)

    def time[T](self, call: Callable[[], T], before: Callable[[], object] | None = None) -> T:
        """Measure a call in several rounds, keep the median, and return the last result.

        The first call is a warm-up. ``before`` runs before each call, and is not timed.
        """
        cost, result = self._round(call, before, 0.0)
        costs: list[Cost] = []
        if cost.elapsed_us < SLOW_US:
            self._pids = _with_children(self._access.pids)  # the gateway starts one for scripts
            deadline = time.monotonic() + self._seconds
            while not costs or time.monotonic() < deadline:
                cost, result = self._round(call, before, 0 if before else self._seconds / ROUNDS)
                costs.append(cost)
        costs = costs or [cost]
        self.cost = Cost(median(c.cpu_us for c in costs), median(c.elapsed_us for c in costs))
        return result

    def expect(self, found: object, expected: object) -> None:
        """Check a result. A row without a check fails."""
        if found != expected:
            raise PhaseFailed(f"expected {reprlib.repr(expected)}, found {reprlib.repr(found)}")
        self.is_checked = True

    def text(self) -> str:
        """Return `size` random letters and digits."""
        return random.randbytes(self.size // 2).hex()

    def pairs(self, prefix: str = "") -> dict[str, str]:
        """Return `size` sorted keys in ten groups, as in ``NAME/7/00000123``, with values."""
        prefix = prefix or f"{self.name}/"
        return {f"{prefix}{10 * n // self.size}/{n:08}": VALUE for n in range(self.size)}

    def fill(self, pairs: dict[str, Any]) -> None:
        """Store many keys."""
        items = [*pairs.items()]
        for first in range(0, len(items), FILL_KEYS):
            self.direct.put_many(dict(items[first : first + FILL_KEYS]))

    def filled(self) -> str:
        """Return a prefix that has the keys of `pairs`. Rows share them, and only read them."""
        prefix = f"shared{self.size}/"
        if prefix not in self._access.filled:
            self.fill(self.pairs(prefix))
            self._access.filled.add(prefix)
        return prefix

    def _round[T](
        self, call: Callable[[], T], before: Callable[[], object] | None, seconds: float
    ) -> tuple[Cost, T]:
        """Repeat a call for some time, and at least once."""
        if before is not None:
            before()
        calls_before = self.calls
        cpu_before_us = self._cpu_us()
        begun = time.perf_counter()
        while True:
            result = call()
            self.calls += 1
            if (elapsed_s := time.perf_counter() - begun) >= seconds:
                break
        calls = self.calls - calls_before
        return Cost((self._cpu_us() - cpu_before_us) / calls, elapsed_s * 1e6 / calls), result

    def _cpu_us(self) -> float:
        commands = resource.getrusage(resource.RUSAGE_CHILDREN)
        own_s = time.process_time() + commands.ru_utime + commands.ru_stime
        return own_s * 1e6 + sum(map(cpu_us, self._pids))


def _with_children(pids: list[int]) -> list[int]:
    return pids + [child.pid for pid in pids for child in psutil.Process(pid).children()]
