# Generated from kvstore/recipes/aio/live_copy.py by scripts/generate_sync_client.py.
"""A copy of the keys below a prefix that follows each change."""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, Final, Self

from kvstore.client import Client, Key, LargeValue, Watch, WatchEvent
from kvstore.client.lowlevel import outside, replacement_check
from kvstore.errors import ClientClosed, KVError, Unavailable
from kvstore.recipes.concurrency import Renewal, call, log, notify

_PAUSE_S: Final = 1.0
"""Seconds before a failed watch is retried, as after a revoked token or reading too slowly."""

_LISTED_MAX: Final = 1_000

_OUT_OF_DATE: Final = "the live copy of %r is out of date, will retry: %s"


class LiveCopy(Mapping["Key", Any]):
    """An in-memory mapping that mirrors the keys with a prefix; see `kvstore.recipes.live_copy`."""

    def __init__(
        self,
        client: Client,
        prefix: str,
        *,
        on_change: Callable[[Key], object] | None = None,
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._on_change = on_change
        self._values: dict[Key, Any] = {}
        self._doubtful: set[Key] = set()
        """Keys that may have been deleted while the watch missed changes (a reset event)."""
        self._listing_has_failed = False
        self._watch: Watch
        self._following: Renewal
        self._has_failed = False
        """Whether the watch has failed, and no new one has begun yet."""
        self._must_reload = False
        """Whether an unexpected error may have lost an event, which a resumed watch would skip."""
        self._is_closed = False

    def __enter__(self) -> Self:
        with outside():  # a copy is never part of a transaction, even if one starts it
            self._start()
        return self

    def _start(self) -> None:
        self._has_failed = False
        self._must_reload = False
        self._is_closed = False
        self._is_store_replaced = replacement_check(self._client)
        self._watch = self._client.watch(self._prefix).__enter__()  # before reading
        try:
            for key, value in self._client.scan(self._prefix):
                if self._set(key, value) and self._on_change is not None:
                    call(partial(self._on_change, key))  # its error is the caller's
        except BaseException:
            self._watch.close()
            raise
        self._following = Renewal(self._follow, lambda: _PAUSE_S if self._has_failed else 0.0)

    def __exit__(self, *exception: object) -> None:
        self._is_closed = True
        self._watch.close()
        self._following.stop()

    def __getitem__(self, key: Key) -> Any:
        return self._values[key]

    def __iter__(self) -> Iterator[Key]:
        return iter(list(self._values))

    def __len__(self) -> int:
        return len(self._values)

    def _follow(self) -> bool:
        """Wait for a watch event, and apply all pending events; return False once closed."""
        try:
            if self._has_failed:
                self._resume()
            if self._doubtful:
                event = self._watch.poll(_PAUSE_S)
            else:
                event = next(self._watch, None)
                if event is None:  # the watch was closed
                    return False
            while event is not None:
                self._apply(event)
                event = self._watch.poll(0)
            if self._doubtful:
                self._remove_deleted()
        except ClientClosed:
            return False
        except KVError as error:
            if not self._has_failed:
                log.warning(_OUT_OF_DATE, self._prefix, error)
            self._has_failed = True
            self._watch.close()
        except Exception:
            if not self._must_reload:
                log.exception("the live copy of %r has failed, and will be reloaded", self._prefix)
            self._must_reload = True
            self._has_failed = True
            self._watch.close()
        return True

    def _resume(self) -> None:
        """Replace the failed watch by a new one that resumes after the last event received.

        If the store was replaced or an event may be lost, read all keys again instead.
        """
        is_next_store_replaced = replacement_check(self._client)
        token = None if self._must_reload or self._is_store_replaced() else self._watch.token
        self._watch = self._client.watch(self._prefix, resume=token)
        if self._is_closed:  # `__exit__` has closed the old watch meanwhile
            self._watch.close()
        self._watch.__enter__()
        if token is None:
            self._doubtful = set(self._values)
            for key, value in self._client.scan(self._prefix):
                if self._set(key, value):
                    self._notify(key)
            self._is_store_replaced = is_next_store_replaced
            self._must_reload = False
        self._has_failed = False

    def _remove_deleted(self) -> None:
        """List the keys, and remove those that were deleted while the watch missed events.

        If the listing fails, the watch stays open, because it may be fetching the values.
        """
        present: set[Key] = set()
        cursor = None
        try:
            while True:
                page = self._client.scan_page(
                    self._prefix, limit=_LISTED_MAX, cursor=cursor, values=False
                )
                present.update(page.keys)
                if (cursor := page.cursor) is None:
                    break
        except Unavailable as error:
            if not self._listing_has_failed:
                log.warning(_OUT_OF_DATE, self._prefix, error)
            self._listing_has_failed = True
            return
        self._listing_has_failed = False
        for key in self._doubtful - present:
            self._remove(key)
        self._doubtful = set()

    def _apply(self, event: WatchEvent) -> None:
        if event.type == "put":
            if self._set(event.key, event.value):
                self._notify(event.key)
        elif event.type == "delete":
            self._remove(event.key)
        elif event.type == "reset":
            self._doubtful |= {key for key in self._values if event.covers(key)}

    def _set(self, key: Key, value: Any) -> bool:
        """Store a key's value in the local copy, and return whether the value changed.

        Writing the same value again, as the renewal of a lease does, is not a change.
        """
        self._doubtful.discard(key)
        is_change = key not in self._values or not _is_same(self._values[key], value)
        if is_change:
            self._values[key] = value
        return is_change

    def _remove(self, key: Key) -> None:
        if key in self._values:
            del self._values[key]
            self._notify(key)

    def _notify(self, key: Key) -> None:
        if self._on_change is not None:
            notify(partial(self._on_change, key), f"on_change of the key {key!r}")


def _is_same(old: Any, new: Any) -> bool:
    """Return whether two values have the same types and contents.

    Unlike with ``==``, 0 differs from False and from 0.0, and NaN equals NaN.
    """
    pairs = [(old, new)]
    while pairs:
        old, new = pairs.pop()
        if type(old) is not type(new):
            return False
        if isinstance(old, dict):
            if set(map(repr, old)) != set(map(repr, new)) or old.keys() != new.keys():
                return False
            pairs += [(value, new[key]) for key, value in old.items()]
        elif isinstance(old, list):
            if len(old) != len(new):
                return False
            pairs += zip(old, new, strict=True)
        elif isinstance(old, float):
            if old.hex() != new.hex():
                return False
        elif old != new or (isinstance(old, LargeValue) and not old.sha256):  # content unknown
            return False
    return True
