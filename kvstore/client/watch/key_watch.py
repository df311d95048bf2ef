"""A watch of a few keys, which asks only the nodes that lead their slots.

The keys of a prefix are in all slots, unless the prefix has a whole ``{tag}``. To wait for a lock,
a client must not watch 4,096 slots.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Self

from kvstore.client.watch.async_watch import AsyncWatch
from kvstore.client.watch.session import WatchSession
from kvstore.client.watch.watch import Watch
from kvstore.cluster.placement.slots import slot_of
from kvstore.values.codec import check_key

if TYPE_CHECKING:
    from kvstore.client import AsyncClient, Client
    from kvstore.client.core import ClientCore


class _KeySession(WatchSession):
    """A `WatchSession` that subscribes only to the slots that hold `keys`, not to all slots."""

    def __init__(self, core: ClientCore, prefix: str, keys: list[str]) -> None:
        super().__init__(core, check_key(prefix), resume=None)
        self._keys = [check_key(key) for key in keys]

    def _open(self) -> None:
        super()._open()
        slots = {slot_of(key, self.slot_count) for key in self._keys}
        self._waits = {slot: due for slot, due in self._waits.items() if slot in slots}
        self._unstarted = set(slots)


class KeyWatch(Watch):
    """A watch on `prefix` that subscribes only to the slots that hold `keys`.

    Use it in a ``with`` statement, which starts the watch.
    """

    def __init__(self, client: Client, prefix: str, keys: list[str]) -> None:
        driver = client._driver
        super().__init__(_KeySession(driver.core, prefix, keys), driver.transport)
        self._begin_before = driver.deadline(None)
        driver._watches.add(self)

    def __enter__(self) -> Self:
        return self.begin(self._begin_before)


class AsyncKeyWatch(AsyncWatch):
    """An asyncio watch on `prefix` that subscribes only to the slots that hold `keys`.

    Use it in an ``async with`` statement.
    """

    def __init__(self, client: AsyncClient, prefix: str, keys: list[str]) -> None:
        driver = client._driver
        super().__init__(
            _KeySession(driver.core, prefix, keys), driver.transport, driver.deadline, timeout=None
        )
        driver._watches.add(self)
