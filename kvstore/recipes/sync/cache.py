# Generated from kvstore/recipes/aio/cache.py by scripts/generate_sync_client.py.
"""The cache of one function: one caller computes a result, and the others wait for it.

A call has a single key, which always has a time to live. Its value is one of these:

======================  ===========================================================================
``{"computing": ...}``  this process runs the function, and renews the key meanwhile
``{"follows": ...}``    the run was cancelled or invalidated
``{"result": ...}``     what the function returned
``{"uncached": ...}``   why the result cannot be stored; each caller runs the function itself
======================  ===========================================================================

A result replaces the first value by compare-and-swap. So if the key is deleted or invalidated while
the function runs, a result that may be stale is not stored. Waiting callers poll: a popular entry
may have more of them than a node has watches, and a waiting line would leave keys behind.
`kvstore.recipes.cache.waiting` decides how long they wait.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final

from kvstore.client import UNCONDITIONAL, Client, Entry
from kvstore.errors import KVError, VersionConflict, WrongType
from kvstore.recipes.cache.keys import Call
from kvstore.recipes.cache.results import Results
from kvstore.recipes.cache.waiting import Caller, Step
from kvstore.recipes.clock import boot_time
from kvstore.recipes.concurrency import log
from kvstore.recipes.sync.hold import Hold

BYPASS_S: Final = 5.0
"""Seconds for which calls bypass the cache after a store error, to avoid repeated timeouts."""

_HOLD_S_MIN: Final = 2.0
_HOLD_S_MAX: Final = 10.0
"""Bounds for the time to live of a key while its result is being computed.

Within these bounds it is the cache's ttl. If the process dies, the key expires after this time.
"""

_POLL_S_MIN: Final = 0.005
_POLL_S_MAX: Final = 0.5
_POLL_SHARE: Final = 0.2
"""A waiting caller's polling interval, as a fraction of the time that it has waited so far."""

_NO_RESULT: Final = object()

_callers: Final[ContextVar[tuple[Hold, ...]]] = ContextVar("callers", default=())
"""The keys held by the enclosing cached calls. Waiting for one of these would deadlock."""


class Cache:
    """The shared cache of one function's results; see `kvstore.recipes.cached`."""

    def __init__(
        self,
        client: Client,
        name: str,
        results: Results,
        *,
        ttl: float,
        wait: float,
        timeout: float | None,
    ) -> None:
        self._client = client
        self._name = name
        self._results = results
        self._ttl = ttl
        self._wait_s = wait
        self._hold_s = min(max(ttl, _HOLD_S_MIN), _HOLD_S_MAX)
        self._timeout = timeout
        self._away_until = 0.0
        """The `boot_time` until which the cache is bypassed after an error; otherwise 0."""

    def get(self, call: Call, compute: Callable[[], Any]) -> Any:
        """Return a call's cached result. On a miss, compute it or wait for the caller that does."""
        callers = [caller for caller in _callers.get() if caller.is_held]
        if any(caller.key == call.key for caller in callers):
            return compute()
        if self._away_until:
            if boot_time() < self._away_until:
                return compute()
            self._away_until = boot_time() + BYPASS_S  # only this caller tries
        caller = Caller(self._wait_s, self._hold_s)
        hold = Hold(self._client, call.key, caller.claim, self._hold_s)
        try:
            result = self._wait(call, caller, hold)
        except KVError as error:
            self._start_bypass(error)
            result = _NO_RESULT
        if isinstance(result, Call):
            return self.get(result, compute)
        if result is not _NO_RESULT:
            return result
        if not hold.first_version:
            return compute()
        _callers.set((*callers, hold))
        try:
            result = compute()
        except BaseException as error:
            if not isinstance(error, Exception):  # a cancellation is no failure of the function
                self._hand_over(hold, caller.attempt)
            raise
        else:
            self._store(call, hold, caller.attempt, result)
            return result
        finally:
            _callers.set(tuple(callers))
            with suppress(KVError):  # it expires
                hold.release()

    def invalidate(self, key: str) -> None:
        """Remove a cached result, and prevent runs in progress from storing their results."""
        stored = _value(self._client.get_entry(key, timeout=self._timeout))
        if "attempt" in stored:
            marker = {"follows": stored["attempt"]}
            self._client.put(key, marker, ttl=self._hold_s, timeout=self._timeout)
        else:
            self._client.delete(key, timeout=self._timeout)

    def _wait(self, call: Call, caller: Caller, hold: Hold) -> Any:
        """Poll the cache until a call's result is there, or until this caller must compute it.

        ``caller`` decides whether to keep waiting. ``hold`` is used to claim the cache key.

        Returns:
            One of three things:

            - The cached result.
            - `_NO_RESULT`, if this caller must run the function itself.
            - A `Call` with a different cache key, to look up instead. This happens if the cached
              result is for another `Call.spelling`.
        """
        begun = boot_time()
        while True:
            entry = self._client.get_entry(call.key, timeout=self._timeout)
            self._away_until = 0.0
            stored = _value(entry)
            if entry is not None and "result" in stored:
                if call.spelling not in ("", stored.get("spelling", call.spelling)):
                    return call.fallback(entry.version)
                with suppress(WrongType):  # of another release of the program: it is replaced
                    return self._results.load(stored, call.key)
            if "uncached" in stored:
                return _NO_RESULT
            step = caller.step(stored, boot_time(), _expires_in_s(entry))
            if step is Step.RUN:
                return _NO_RESULT
            if step is Step.WAIT:
                pause = min(_POLL_SHARE * (boot_time() - begun), _POLL_S_MAX, self._ttl / 4)
                time.sleep(max(pause, _POLL_S_MIN))
                continue
            caller.begin_run(stored)
            version = None if entry is None else entry.version
            claim = partial(self._replace, call.key, version, caller.claim(), self._hold_s)
            if hold.acquire(claim) or step is Step.CLAIM_AND_RUN:
                return _NO_RESULT

    def _replace(self, key: str, version: str | None, value: Any, ttl: float) -> str | None:
        """Write a key if it has this version. Returns the new version, or None on a conflict."""
        try:
            return self._client.put(
                key,
                value,
                ttl=ttl,
                if_version=version or UNCONDITIONAL,
                if_absent=version is None,
                timeout=self._timeout,
            )
        except VersionConflict:
            return None

    def _hand_over(self, hold: Hold, attempt: str) -> None:
        """Let a waiting caller run the cached function, because this caller's run was cancelled.

        This stops renewing ``hold``, this caller's claim on the cache key. It then overwrites the
        claim with a marker that names ``attempt``, the id of the cancelled computation. One waiting
        caller takes over, and the others keep waiting.

        Deleting the key instead would tell the waiting callers that the function has failed, and
        they would all run it at once.
        """
        with suppress(KVError):  # it expires
            if version := hold.end():
                self._replace(hold.key, version, {"follows": attempt}, self._hold_s)

    def _store(self, call: Call, hold: Hold, attempt: str, result: Any) -> None:
        """Write the result of a cached function to the cache.

        Nothing is written if, while the function ran, the cache key was invalidated or another
        caller stored a result. ``hold`` is this caller's lease on the cache key, which ends here.
        ``attempt`` is the id of this computation (`Caller.attempt`).
        """
        try:
            stored = self._results.dump(result, call.key)
            if call.spelling:
                stored["spelling"] = call.spelling
        except Exception as error:  # also one of the result's own class
            log.warning("a result of %s is not cached: %s", self._name, error)
            stored = {"uncached": str(error)}
        try:
            version = hold.end()
            while not (version and self._replace(call.key, version, stored, self._ttl)):
                entry = self._client.get_entry(call.key, timeout=self._timeout)
                if entry is None:
                    log.warning(
                        "a result of %s is not cached: while it was being computed, its key was"
                        " deleted, or could not be renewed, as when the event loop is blocked",
                        self._name,
                    )
                if entry is None or _value(entry).get("attempt") != attempt:
                    return
                version = entry.version  # a second run holds the key, but this run finished first
        except KVError as error:
            self._start_bypass(error)

    def _start_bypass(self, error: KVError) -> None:
        if not self._away_until:
            log.warning("%s runs without its cache: %s", self._name, error)
        self._away_until = boot_time() + BYPASS_S


def _expires_in_s(entry: Entry | None) -> float:
    if entry is None or entry.expires_at is None:
        return 0.0
    return entry.expires_at.timestamp() - time.time()


def _value(entry: Entry | None) -> dict[str, Any]:
    return entry.value if entry is not None and isinstance(entry.value, dict) else {}
