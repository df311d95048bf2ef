"""Interrupts a block when a periodic check fails. Cheaper than a timeout for each read."""

import asyncio
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Final

from kvstore.common.tasks import start_guarded

_INTERVAL_S: Final = 0.5


class Watchdog:
    """An async context manager that calls ``check`` twice a second while its block runs.

    If ``check`` raises an error, the block is cancelled and raises that error.
    """

    def __init__(self, check: Callable[[], Awaitable[object]]) -> None:
        self._check = check
        self._limit = asyncio.timeout(None)
        self._error: Exception | None = None
        self._pending: asyncio.TimerHandle | asyncio.Task[None]

    async def __aenter__(self) -> None:
        await self._limit.__aenter__()
        self._pending = asyncio.get_running_loop().call_later(_INTERVAL_S, self._start)

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._pending.cancel()
        try:
            await self._limit.__aexit__(kind, error, traceback)
        except TimeoutError:
            assert self._error is not None
            raise self._error from None

    def _start(self) -> None:
        self._pending = start_guarded(self._run())

    async def _run(self) -> None:
        try:
            while True:
                await self._check()
                await asyncio.sleep(_INTERVAL_S)
        except Exception as error:
            self._error = error
            self._limit.reschedule(0)
