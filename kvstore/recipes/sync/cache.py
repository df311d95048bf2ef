# Generated from kvstore/recipes/aio/cache.py by scripts/generate_sync_client.py.
"""The cache of one function: one caller computes a result, and the others wait for it.

A call has a single key, which always has a time to live. Its value is one of these:

======================  ===========================================================================
``{"computing": ...}``  this process runs the function, and renews the key meanwhile
``{"result": ...}``     what the function returned
``{"uncached": ...}``   why the result cannot be stored; each caller runs the function itself
======================  ===========================================================================

A result replaces the first value by compare-and-swap. So if the key is deleted while the function
runs, a result that may be stale is not stored. Waiting callers poll: a popular entry may have more
of them than a node has watches, and a waiting line would leave keys behind.
"""

from __future__ import annotations

import time
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from kvstore.errors import KVError, VersionConflict, WrongType
from kvstore.recipes.clock import boot_time
from kvstore.recipes.concurrency import log
from kvstore.recipes.sync.hold import Hold
from kvstore.recipes.sync.line import this_process

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.client import Client, Entry
    from kvstore.recipes.cache_results import Results

AWAY_S: Final = 5.0
"""After an error of the store, calls do without it for so long, so they don't wait for timeouts."""

_HOLD_S_MIN: Final = 2.0
_HOLD_S_MAX: Final = 10.0
"""The key of a process that died while it computed expires after the time to live, within these."""

_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.5
_POLL_SHARE: Final = 0.2
"""A waiting caller pauses for this share of the time that it has waited."""

_NO_RESULT: Final = object()

_callers: Final[ContextVar[tuple[Hold, ...]]] = ContextVar("callers", default=())
"""The keys of the cached calls that this code runs in. To wait for one of them would never end."""


class Cache:
    """The results of one function. `kvstore.recipes.cached` makes it, and describes it."""

    def __init__(
        self, client: Client, name: str, results: Results, ttl: float, timeout: float | None
    ) -> None:
        self._client = client
        self._name = name
        self._results = results
        self._ttl = ttl
        self._hold_s = min(max(ttl, _HOLD_S_MIN), _HOLD_S_MAX)
        self._timeout = timeout
        self._away_until = 0.0
        """When the store is asked again; 0 while it answers."""

    def get(self, key: str, compute: Callable[[], Any]) -> Any:
        """Return the result under a key, and compute it if nobody else does."""
        callers = [caller for caller in _callers.get() if caller.is_held]
        if any(caller.key == key for caller in callers):
            return compute()
        if self._away_until:
            if boot_time() < self._away_until:
                return compute()
            self._away_until = boot_time() + AWAY_S  # only this caller tries
        hold = Hold(self._client, key, _computing, self._hold_s)
        try:
            result = self._wait(hold)
        except KVError as error:
            self._note_away(error)
            result = _NO_RESULT
        if result is not _NO_RESULT:
            return result
        if not hold.first_version:
            return compute()
        _callers.set((*callers, hold))
        try:
            return self._store(hold, compute())
        finally:
            _callers.set(tuple(callers))
            with suppress(KVError):  # it expires
                hold.release()

    def _wait(self, hold: Hold) -> Any:
        """Return the stored result, or `_NO_RESULT` if this caller is to run the function."""
        begun = boot_time()
        while True:
            entry = self._client.get_entry(hold.key, timeout=self._timeout)
            self._away_until = 0.0
            stored = entry.value if entry is not None and isinstance(entry.value, dict) else {}
            if "result" in stored:
                with suppress(WrongType):  # of another release of the program: it is replaced
                    return self._results.load(stored, hold.key)
            if "uncached" in stored:
                return _NO_RESULT
            if "computing" in stored:
                pause = min(_POLL_SHARE * (boot_time() - begun), _POLL_S_MAX, self._ttl / 4)
                time.sleep(max(pause, _POLL_S_MIN))
            elif hold.take(partial(self._claim, hold.key, entry)):
                return _NO_RESULT

    def _claim(self, key: str, entry: Entry | None) -> str | None:
        version = None if entry is None else entry.version
        try:
            return self._client.put(
                key,
                _computing(),
                ttl=self._hold_s,
                if_version=version,
                if_absent=version is None,
                timeout=self._timeout,
            )
        except VersionConflict:
            return None

    def _store(self, hold: Hold, result: Any) -> Any:
        """Store a result, and return it as later callers get it."""
        try:
            stored, result = self._results.dump(result, hold.key)
        except Exception as error:  # also one of the result's own class
            log.warning("a result of %s is not cached: %s", self._name, error)
            stored = {"uncached": str(error)}
        try:
            with suppress(VersionConflict):
                if version := hold.end():
                    self._client.put(
                        hold.key, stored, ttl=self._ttl, if_version=version, timeout=self._timeout
                    )
                    return result
            log.warning(
                "a result of %s is not cached: while it was computed, its key was deleted, or "
                "could not be renewed, as when the event loop is blocked",
                self._name,
            )
        except KVError as error:
            self._note_away(error)
        return result

    def _note_away(self, error: KVError) -> None:
        if not self._away_until:
            log.warning("%s runs without its cache: %s", self._name, error)
        self._away_until = boot_time() + AWAY_S


def _computing() -> dict[str, str]:
    return {"computing": this_process()}
