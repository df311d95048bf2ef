"""Cache misses: the records that a command needs before it can run."""

from collections.abc import Callable, Iterable, Mapping

from kvstore.common.redis_keys import PageId
from kvstore.redis.errors import RedisError


class Missing(Exception):
    """A cache miss: a Redis command needs records that the gateway must first load.

    A large collection, such as a list or hash, is stored as a B+ tree with one record per page.

    Args:
        names: The Redis keys to load, including the key of each collection in `pages`.
        pages: The pages to load. Maps each page's id to the hash of its expected content.
        prefixes: The key prefixes for which the command needs a list of all keys.
        absences: The keys whose marker records to load. WATCH stores such a marker for a key that
            does not exist, to detect that the key is created.
    """

    def __init__(
        self,
        names: Iterable[bytes] = (),
        pages: Mapping[PageId, int] | None = None,
        prefixes: Iterable[bytes] = (),
        absences: Iterable[bytes] = (),
    ) -> None:
        self.names = set(names)
        self.pages = dict(pages or {})
        self.prefixes = set(prefixes)
        self.absences = set(absences)

    def add(self, other: Missing) -> None:
        """Add the cache misses of another command."""
        self.names |= other.names
        self.pages |= other.pages
        self.prefixes |= other.prefixes
        self.absences |= other.absences

    @property
    def size(self) -> int:
        """The total number of cache misses, of all kinds."""
        return len(self.names) + len(self.pages) + len(self.prefixes) + len(self.absences)


def each[T, R](run: Callable[[T], R], items: Iterable[T]) -> list[R]:
    """Call a function for all items, continuing after a cache miss.

    Raises:
        Missing: the cache misses of all calls, so that one request can read them.
    """
    results = []
    missing = None
    for item in items:
        try:
            results.append(run(item))
        except Missing as more:
            missing = missing or Missing()
            missing.add(more)
        except RedisError:
            if missing is None:  # otherwise an earlier call may fail first
                raise
    if missing is not None:
        raise missing
    return results
