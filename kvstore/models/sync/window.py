# Generated from kvstore/models/aio/window.py by scripts/generate_sync_client.py.
"""Transfers parts of files concurrently, so that small parts do not each cost a round trip."""

from collections import deque
from collections.abc import Callable
from typing import Any, Final, Self

from kvstore.models.concurrency import Job
from kvstore.models.parts import PART_BYTES_MAX

TIMEOUT_S: Final = 60.0
"""Timeout in seconds for the transfer of one part of a file.

Concurrent transfers share the bandwidth, so the client's usual timeout is too short.
"""

_BYTES_MAX: Final = 3 * PART_BYTES_MAX
_JOBS_MAX: Final = 12


class Window[T]:
    """Runs a bounded number of jobs concurrently, and passes their results to a callback in order.

    At the end of its ``with`` block all jobs have ended, except after Ctrl-C. The first failure
    is raised.

    Args:
        on_result: Called with each result, in the task or thread that uses the window.
    """

    def __init__(self, on_result: Callable[[T], None]) -> None:
        self._on_result = on_result
        self._jobs: deque[tuple[Job[T], int]] = deque()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, failure: type[BaseException] | None, *_: object) -> None:
        try:
            while self._jobs and failure is None:
                self._finish_oldest()
        finally:
            for job, _size in self._jobs:
                job.give_up()

    def start(self, work: Callable[[], Any], size: int) -> None:
        """Start a job that transfers ``size`` bytes.

        Waits first until the limits on concurrent jobs and on bytes in flight allow the job.
        """
        while len(self._jobs) == _JOBS_MAX or size + sum(n for _, n in self._jobs) > _BYTES_MAX:
            self._finish_oldest()
        self._jobs.append((Job(work), size))

    def _finish_oldest(self) -> None:
        job, _size = self._jobs[0]
        result = job.result()
        self._jobs.popleft()
        self._on_result(result)
