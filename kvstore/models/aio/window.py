"""Transfers parts of files concurrently, so that small parts do not each cost a round trip."""

from collections import deque
from collections.abc import Awaitable, Callable
from typing import Any, Final, Self

from kvstore.models.concurrency import AsyncJob
from kvstore.models.parts import PART_BYTES_MAX

TIMEOUT_S: Final = 60.0
"""Timeout in seconds for the transfer of one part of a file.

Concurrent transfers share the bandwidth, so the client's usual timeout is too short.
"""

_BYTES_MAX: Final = 3 * PART_BYTES_MAX
_JOBS_MAX: Final = 12


class AsyncWindow[T]:
    """Runs a bounded number of jobs concurrently, and passes their results to a callback in order.

    At the end of its ``with`` block all jobs have ended, except after Ctrl-C. The first failure
    is raised.

    Args:
        on_result: Called with each result, in the task or thread that uses the window.
    """

    def __init__(self, on_result: Callable[[T], Awaitable[None]]) -> None:
        self._on_result = on_result
        self._jobs: deque[tuple[AsyncJob[T], int]] = deque()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, failure: type[BaseException] | None, *_: object) -> None:
        try:
            while self._jobs and failure is None:
                await self._finish_oldest()
        finally:
            for job, _size in self._jobs:
                await job.give_up()

    async def start(self, work: Callable[[], Any], size: int) -> None:
        """Start a job that transfers ``size`` bytes.

        Waits first until the limits on concurrent jobs and on bytes in flight allow the job.
        """
        while len(self._jobs) == _JOBS_MAX or size + sum(n for _, n in self._jobs) > _BYTES_MAX:
            await self._finish_oldest()
        self._jobs.append((AsyncJob(work), size))

    async def _finish_oldest(self) -> None:
        job, _size = self._jobs[0]
        result = await job.result()
        self._jobs.popleft()
        await self._on_result(result)
