"""Finds the watches that a write concerns, without comparing its keys with every prefix."""

from collections.abc import Iterable

from kvstore.cluster.replication.changes import Change


class WatchIndex[Watcher]:
    """The watchers of a node by prefix. A key costs one lookup for each length of a prefix."""

    def __init__(self) -> None:
        self._by_length: dict[int, dict[bytes, set[Watcher]]] = {}

    def add(self, prefix: bytes, watcher: Watcher) -> None:
        self._by_length.setdefault(len(prefix), {}).setdefault(prefix, set()).add(watcher)

    def remove(self, prefix: bytes, watcher: Watcher) -> None:
        by_prefix = self._by_length[len(prefix)]
        by_prefix[prefix].remove(watcher)
        if not by_prefix[prefix]:
            del by_prefix[prefix]
        if not by_prefix:
            del self._by_length[len(prefix)]

    def select(self, watchers: tuple[Watcher, ...], changes: list[Change]) -> Iterable[Watcher]:
        """Return those of ``watchers`` whose prefix may cover a changed key, in their order."""
        if len(watchers) <= len(self._by_length):  # comparing each of them is cheaper
            return watchers
        found: set[Watcher] = set()
        for length, by_prefix in self._by_length.items():
            for prefix in by_prefix.keys() & {key[:length] for key, _ in changes}:
                found |= by_prefix[prefix]
        return filter(found.__contains__, watchers) if found else ()
