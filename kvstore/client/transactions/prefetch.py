"""Lets a read-only function that gets its keys one by one finish beside steady writers (rule 29).

Each get of a recently written key moves the snapshot, which fails if an earlier key has changed.
So after repeated failures, a run's first get also fetches the keys of the earlier runs, in the
same snapshot. Each run then gets at least one key further.

A prefetched record enters the read set only when the function asks for it. So an unused key is
never validated again, is no condition of a commit, and causes no error.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from kvstore.client.core import ClientCore
from kvstore.client.exchange import Flow
from kvstore.client.transactions.reading import Records, read_paused, read_validated
from kvstore.cluster.limits import TRANSACTION_KEYS_MAX
from kvstore.cluster.placement.slots import slots_of
from kvstore.errors import KVError

OPTIMISTIC_READS_MAX: Final = 16
"""How often a run tries to take a snapshot in one slot, if the writers cannot be paused."""


class ExpectedKeys:
    """The keys that the earlier runs of a function have read."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._keys: set[bytes] = set()
        self._is_read_only = True

    def note_run(self, keys: Collection[bytes], *, has_writes: bool) -> None:
        """Record the keys of a run that has failed."""
        if has_writes:  # its commit needs the newest records, so reading early would only harm
            self._is_read_only = False
        else:
            self._keys.update(keys)

    def prefetch(self) -> Prefetch | None:
        """Return the prefetch for the next run, or None if the function writes."""
        return Prefetch(self._core, self._keys) if self._is_read_only else None


class Prefetch:
    """A consistent snapshot of the expected keys, which is taken at the first get of a run."""

    def __init__(self, core: ClientCore, expected: set[bytes]) -> None:
        self._core = core
        self._expected = expected
        self._records: Records = {}

    @property
    def has_snapshot(self) -> bool:
        """Whether the records have been read."""
        return bool(self._records)

    def get(self, keys: list[bytes], deadline: float) -> Flow[Records | None]:
        """Return the records of `keys`, or None if the snapshot lacks one of them."""
        if not self._records and not self._expected.issubset(keys):
            self._records = (yield from self._read(keys, deadline)) or {}
        if all(key in self._records for key in keys):
            return {key: self._records[key] for key in keys}
        return None

    def _read(self, first_keys: list[bytes], deadline: float) -> Flow[Records | None]:
        core = self._core
        keys = sorted(self._expected.union(first_keys))
        if len(keys) > TRANSACTION_KEYS_MAX:
            return None
        if len(set(slots_of(keys, core.table.slot_count))) > 1:
            return (yield from read_paused(core, deadline, keys))
        until = (core.now() + deadline) / 2
        if records := (yield from read_paused(core, until, keys)):
            return records
        with suppress(KVError):  # the function may not need the key that has failed
            for _ in range(OPTIMISTIC_READS_MAX):
                if records := (yield from read_validated(core, until, keys)):
                    return records
        return None
