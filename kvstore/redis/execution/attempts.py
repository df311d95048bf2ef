"""Reads the records that a group or a read-only command needs, and detects conflicts between reads.

A command finds the pages of a B+ tree level by level, so it may run several times without any
conflict. A request counts as a lost attempt only if a key has changed since an earlier request, or
if it asks for nothing new.

Some commands find their pages one by one: each ``RPOP`` of a ``MULTI`` depends on the one before.
After a few requests, each request therefore also reads ahead: as many neighbours of the missing
pages as the command has used so far. So the number of runs grows with the logarithm of the pages.
"""

from collections.abc import Iterator
from typing import Final

from kvstore.common.redis_keys import Collection, PageId
from kvstore.redis.errors import TooManyConflicts
from kvstore.redis.storage.cache import Fetch, PageCache
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.snapshots import Repair
from kvstore.redis.storage.transaction import CacheView, Transaction

ATTEMPTS_MAX: Final = 100
"""Limit on the failed attempts (conflicts or no progress) of one group or read-only command."""

EXACT_REQUESTS_MAX: Final = 5
"""Number of requests without read-ahead: enough for a head and two trees of three levels."""


class Attempts:
    """Loads the records for each attempt to run Redis commands, and limits the retries.

    Commands run against cached records. After a cache miss, the caller loads the missing records
    with `read` and runs the commands again. Use one instance for all these attempts, so that it can
    detect a key that another writer changes between two reads.

    Args:
        page_cache: The gateway's shared cache, which reads the records from the cluster.
        cache: The commands' own view of that cache, which receives the records.
    """

    def __init__(self, page_cache: PageCache, cache: CacheView) -> None:
        self._page_cache = page_cache
        self._cache = cache
        self._asked = Missing()
        self._requests = 0
        self._lost = 0
        self._fetches: list[Fetch] = []
        """The requests since the last conflict. They agree on the version of every key."""
        self._versions: dict[bytes, bytes] = {}
        """The newest version that a request has found, by key name."""

    def restart(self) -> None:
        """Forget the key versions read so far, before the keys are read again.

        Call this after waiting for other Redis gateways to finish their writes, which may have
        changed those keys.
        """
        self._fetches.clear()
        self._versions.clear()

    def is_fresh(self, names: set[bytes]) -> bool:
        """Return whether all keys in `names` were fetched together, by one read request.

        Requests from before the last detected write conflict do not count.
        """
        return not names or any(names <= fetch.versions.keys() for fetch in self._fetches)

    def is_snapshot(self, names: set[bytes]) -> bool:
        """Return whether one read request has loaded all keys in `names` as a snapshot.

        Requests from before the last detected write conflict do not count.
        """
        for fetch in self._fetches:
            if fetch.is_snapshot and names <= fetch.versions.keys():
                return True
        return not names

    async def read(
        self, missing: Missing, tx: Transaction, *, repair: Repair | None = None
    ) -> bool:
        """Load the records that Redis commands missed in the cache, so that they can run again.

        Args:
            missing: The records to load.
            tx: The transaction in which the commands last ran. The more B+ tree pages it read,
                the more pages are prefetched.
            repair: The strategy for rereading keys that concurrent writes might have left
                inconsistent with each other. With None, they are not reread.

        Returns:
            False on a conflict: a key has changed since an earlier call of this method loaded it.
            Otherwise True.

        Raises:
            TooManyConflicts: the retry limit, `ATTEMPTS_MAX`, has been reached.
        """
        self._requests += 1
        if self._requests > EXACT_REQUESTS_MAX and missing.pages:
            reach = len(tx.read_pages) // len(missing.pages)
            missing.pages |= dict(_neighbours(self._cache, missing, reach))
        asked_before = self._asked.size
        self._asked.add(missing)
        fetch = await self._page_cache.read(self._cache, missing, repair=repair)

        read_before = self._versions.keys() & fetch.versions.keys()
        has_conflict = bool(read_before) and any(
            self._versions[name] != fetch.versions[name] for name in read_before
        )
        if has_conflict:
            self._fetches.clear()
        self._fetches.append(fetch)
        self._versions |= fetch.versions
        # A call counts towards the retry limit if it found a conflict or requested no new record.
        if has_conflict or self._asked.size == asked_before:
            self._lost += 1
        if self._lost >= ATTEMPTS_MAX:
            raise TooManyConflicts
        return not has_conflict


def _neighbours(cache: CacheView, missing: Missing, reach: int) -> Iterator[tuple[PageId, int]]:
    """Yield pages to prefetch: the uncached B+ tree pages next to the missing pages.

    They are on the same tree level as a missing page, and at most `reach` positions from it.
    """
    for name in missing.names:
        head = cache.heads.get(name)
        if head is None or type(head.value) is not Collection:
            continue
        for root in head.value.roots:
            parents = [root]
            for _ in range(root.level):
                level = [
                    ((head.value.id, number), revision)
                    for parent in parents
                    for number, revision, _ in parent.values
                ]
                for at, (page, _) in enumerate(level):
                    if page in missing.pages:
                        near = level[max(0, at - reach) : at + reach + 1]
                        yield from (ref for ref in near if cache.page(*ref) is None)
                parents = [cache.held[ref] for ref in level if ref in cache.held]
