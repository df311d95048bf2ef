"""YCSB's core workloads A to F (Cooper et al., "Benchmarking Cloud Serving Systems with YCSB").

The mixes, the popularity of keys and the lengths of scans are those of YCSB's workload files. A
record is one value of 1,000 bytes and not ten fields, so an update replaces all of it. Every answer
is checked, so a store that returns nothing gets no figure.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Final, Protocol

from scripts.common.loops import PhaseFailed

if TYPE_CHECKING:
    from scripts.compare.store import Load

RECORD_BYTES: Final = 1_000
SCAN_KEYS_MAX: Final = 100
SORTED: Final = "{ycsb}"
"""The prefix of the keys of workload E. Its tag puts them into one slot."""

WORKLOADS: Final = {
    "A": {"read": 50, "update": 50},
    "B": {"read": 95, "update": 5},
    "C": {"read": 100},
    "D": {"read_latest": 95, "insert": 5},
    "E": {"scan": 95, "insert_sorted": 5},
    "F": {"read": 50, "read_modify_write": 50},
}
"""The percentage of each operation, which is a method of `Workload`."""


class YcsbClient(Protocol):
    """What the workloads need of a store."""

    async def get(self, key: str) -> bytes | None:
        """Read a value."""

    async def put(self, key: str, value: bytes) -> object:
        """Write a value."""

    async def put_sorted(self, key: str, value: bytes) -> object:
        """Write a new key that begins with `SORTED`, so that scans find it."""

    async def scan(self, start: str, count: int) -> list[bytes]:
        """Read the values of so many keys that begin with `SORTED`, from ``start`` on."""


class Workload:
    """One run of a workload, for any number of tasks."""

    def __init__(self, name: str, client: YcsbClient, load: Load) -> None:
        self._client, self._load = client, load
        mix = WORKLOADS[name].items()
        self._operations = [getattr(self, each) for each, share in mix for _ in range(share)]
        self._rank = {key: rank for rank, key in enumerate(load.stored)}
        self._by_age = list(reversed(load.stored))
        """The keys in the order in which they were inserted."""

    async def call(self) -> None:
        """Carry out one operation of the mix."""
        await random.choice(self._operations)(random.choice(self._load.drawn))

    async def read(self, key: str) -> None:
        """Read a record."""
        if await self._client.get(key) != self._load.value:
            raise PhaseFailed(f"a read of {key} did not return its value")

    async def update(self, key: str) -> None:
        """Replace a record."""
        await self._client.put(key, self._load.value)

    async def read_modify_write(self, key: str) -> None:
        """Read a record and replace it. As in YCSB, the write has no condition."""
        await self.read(key)
        await self.update(key)

    async def read_latest(self, key: str) -> None:
        """Read the record that is as new as this key is popular."""
        await self.read(self._by_age[-1 - self._rank[key]])

    async def insert(self, _: str) -> None:
        """Write a new record. Others read it once it is acknowledged."""
        key = self._new_key()
        await self._client.put(key, self._load.value)
        self._by_age.append(key)

    async def insert_sorted(self, _: str) -> None:
        """Write a new record among those that are scanned."""
        await self._client.put_sorted(SORTED + self._new_key(), self._load.value)

    async def scan(self, key: str) -> None:
        """Read 1 to 100 records in order."""
        count = random.randint(1, SCAN_KEYS_MAX)
        found = await self._client.scan(SORTED + key, count)
        if not 0 < len(found) <= count or found[-1] != self._load.value:
            raise PhaseFailed(f"a scan of {count} keys from {key} did not return their values")

    def _new_key(self) -> str:
        """Return a key at a random place among the others."""
        return f"{random.choice(self._load.stored)}:{random.getrandbits(64):x}"
