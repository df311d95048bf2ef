"""Starts asyncio tasks so that no failure goes unnoticed.

asyncio keeps a task's exception until somebody awaits the task. If nobody does, the work stops
without a word. So every task is started by an `asyncio.TaskGroup` or by one of these functions,
whose name says what a failure does (``make lint`` checks that):

    start_awaited      is raised in the owner, which awaits the task
    start_logged       is logged; nothing depends on the task, or the next use starts another
    start_restarting   is logged, and the work starts again
    start_vital        is logged, and ends the owner, which cannot work without the task
    start_handled      is passed to a function of the owner
    start_guarded      is caught by the coroutine itself, which saves a callback on a hot path

Failures are logged through the event loop's exception handler, so the program that runs the loop
can treat some of them as fatal, as a node does (`kvstore.node.tasks`). A cancellation is not a
failure. The loop refers to its tasks only weakly, so the caller must keep the returned task.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

RESTART_DELAY_S: Final = 1.0
"""Delay before work that has failed starts again."""


def start_awaited[T](work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
    """Start a task whose owner awaits it, or reads its result as soon as it ends."""
    return asyncio.get_running_loop().create_task(work, name=name)


start_guarded: Final = start_awaited
"""Start a task whose coroutine catches every exception, and logs or forwards it."""


def start_logged[T](work: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
    """Start a task whose failure is logged at once, and has no other effect."""
    return start_handled(work, name, partial(report, what=f"{name} has failed"))


def start_restarting[T](work: Callable[[], Coroutine[Any, Any, T]], name: str) -> asyncio.Task[T]:
    """Start a task that calls ``work`` again after each failure, until ``work`` returns."""
    return start_awaited(restarting(work, name), name)


def start_vital[T](
    work: Coroutine[Any, Any, T], name: str, end_owner: Callable[[], object]
) -> asyncio.Task[T]:
    """Start a task whose failure is logged at once, and then calls ``end_owner``."""

    def on_failure(error: Exception) -> None:
        report(error, f"{name} has failed")
        end_owner()

    return start_handled(work, name, on_failure)


def start_handled[T](
    work: Coroutine[Any, Any, T], name: str, on_failure: Callable[[Exception], object]
) -> asyncio.Task[T]:
    """Start a task whose exception is passed to ``on_failure``, which must log or forward it."""
    task = start_awaited(work, name)
    task.add_done_callback(partial(_check_result, on_failure))
    return task


def _check_result(on_failure: Callable[[Exception], object], task: asyncio.Task[Any]) -> None:
    error = None if task.cancelled() else task.exception()
    if isinstance(error, Exception):  # the loop itself raises KeyboardInterrupt and SystemExit
        on_failure(error)


async def restarting[T](
    work: Callable[[], Coroutine[Any, Any, T]],
    name: str,
    is_fatal: Callable[[Exception], bool] = lambda _: False,
) -> T:
    """Call ``work`` until it returns. Log each exception, or raise it if it ``is_fatal``."""
    has_failed = False
    while True:
        try:
            if has_failed:
                await asyncio.sleep(RESTART_DELAY_S)
            return await work()
        except Exception as error:
            if is_fatal(error):
                raise
            task = asyncio.current_task()
            if task is not None and task.cancelling():  # the error has replaced the cancellation
                report(error, f"{name} has failed while it was stopping")
                raise asyncio.CancelledError from error
            report(error, f"{name} has failed, and is restarting")
            has_failed = True


def report(error: Exception, what: str) -> None:
    """Pass an error to the event loop's exception handler, which logs it."""
    task = asyncio.current_task()
    # Pass only the task's name: given the task, the event loop would enter its context, which is
    # already entered.
    context = {"message": what, "exception": error, "task": task.get_name() if task else None}
    asyncio.get_running_loop().call_exception_handler(context)


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Wait for a future that goes on if this task is cancelled.

    `asyncio.shield` would report a later failure to the event loop, also one that the future's
    owner or another waiter handles. Here it is reported only if nobody retrieves it.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()


@asynccontextmanager
async def running[T](task: asyncio.Task[T]) -> AsyncIterator[asyncio.Task[T]]:
    """Cancel a task at the end of the block, wait for it, and raise its exception if it has one."""
    try:
        yield task
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


class TaskSet:
    """The running tasks of one owner, which cancels them when it closes."""

    def __init__(self) -> None:
        self._running: dict[asyncio.Task[Any], None] = {}
        """In the order of their start. A set's order would differ from run to run."""

    def add(self, task: asyncio.Task[Any]) -> None:
        """Keep a task until it ends."""
        if task not in self._running:
            self._running[task] = None
            task.add_done_callback(self._running.pop)

    def cancel(self, name: str) -> None:
        """Cancel the tasks with this name."""
        for task in self._running:
            if task.get_name() == name:
                task.cancel()

    async def close(self) -> None:
        """Cancel all tasks in the order of their start, and wait until they have ended."""
        tasks = list(self._running)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
