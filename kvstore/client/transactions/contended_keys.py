"""Tracks the contended keys, for which a client asks the node for a turn before it commits.

A turn is a short reservation of a key. It costs a request, so a transaction asks for a turn only if
other clients write the key too. A client learns of them from its conflicts. A client that always
commits first has no conflicts, and would never learn that others wait. So it also asks for a turn
after a few commits to the same key.

Scans take their turns at their prefix. After a conflict, only scans that overlap the conflicting
one ask for a turn, so that separate ranges still commit concurrently.

An entry that is lost, at the size limit or by a race between threads, is learned again.
"""

from collections.abc import Callable
from typing import Final

Bounds = tuple[bytes, bytes]
"""The start and stop of a scan. Both are empty for a whole prefix, and for a plain key."""

CONTENDED_S: Final = 2.0
"""How long a key counts as contended after another client was faster."""

COMMITS_WITHOUT_TURN_MAX: Final = 8

_KEYS_MAX: Final = 1_024


class ContendedKeys:
    """One client's record of the keys that other clients also write."""

    def __init__(self) -> None:
        self._contended_until: dict[bytes, dict[Bounds, float]] = {}
        self._commits: dict[bytes, int] = {}
        """This client's commits to each key, counted to decide when a periodic turn is due."""

    def needing_turn(
        self, keys: list[bytes], now: float, bounds_of: Callable[[bytes], Bounds]
    ) -> bytes | None:
        """Return one of `keys` that a transaction should reserve before it commits, or None.

        Clients queue for these short reservations (*turns*) at the key's node. A key needs one
        after a recent conflict with another client. It also needs one periodically: once for every
        `COMMITS_WITHOUT_TURN_MAX` commits that this client makes to it.
        """
        for key in keys:
            for bounds, until in self._contended_until.get(key, {}).items():
                if until > now and _overlap(bounds, bounds_of(key)):
                    return key
        for key in keys:
            # A client that always commits first sees no conflicts, while the others starve. By
            # queuing now and then, it lets the waiting clients go first.
            if self._commits.get(key, 0) >= COMMITS_WITHOUT_TURN_MAX:
                self._commits[key] = 0
                return key
        return None

    def note_commit(self, keys: list[bytes]) -> None:
        """Count a commit for each of `keys`, which a transaction has both read and written."""
        if len(self._commits) >= _KEYS_MAX:
            self._commits = {}
        for key in keys:
            self._commits[key] = self._commits.get(key, 0) + 1

    def note_conflict(self, key: bytes, now: float, bounds: Bounds = (b"", b"")) -> None:
        """Mark a key as contended for `CONTENDED_S`, after a conflict with another writer."""
        if len(self._contended_until) >= _KEYS_MAX:
            self._contended_until = {}
        known = self._contended_until.get(key, {})
        recent = {each: until for each, until in known.items() if until > now}
        self._contended_until[key] = recent | {bounds: now + CONTENDED_S}


def _overlap(first: Bounds, second: Bounds) -> bool:
    start = max(first[0], second[0])
    return all(not stop or start < stop for _, stop in (first, second))
