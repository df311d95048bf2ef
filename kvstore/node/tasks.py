"""A node's background tasks, and the rule for which of their errors stop the node.

Only an error that left the core or the disk in an unknown state stops the node (`fatal_error_of`).
Any other error is logged, and the node keeps running. Work that can reach the core or the disk is
started here. Other work can use `kvstore.common.tasks` directly.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from functools import partial
from traceback import walk_tb
from typing import Any

from kvstore.common.tasks import RESTART_DELAY_S as RESTART_DELAY_S
from kvstore.common.tasks import TaskSet, report, restarting, start_handled
from kvstore.storage.engine import EngineError

Offload = Callable[..., Awaitable[Any]]
"""``await offload(function, *arguments)`` runs a slow computation without blocking the event loop:
in a thread (`asyncio.to_thread`), or as a plain call in a simulation."""


def background(
    work: Coroutine[Any, Any, None], name: str, *, is_vital: bool = False
) -> asyncio.Task[None]:
    """Run a coroutine as a background task whose exception is reported at once.

    Args:
        work: The coroutine to run.
        name: The task's name in the log.
        is_vital: Whether a failure of the task must stop the node.
    """
    return start_handled(work, name, partial(_on_failure, name=name, is_vital=is_vital))


async def endless(work: Callable[[], Coroutine[Any, Any, None]], name: str) -> None:
    """Run a long-lived coroutine function, and restart it after each non-fatal exception."""
    await restarting(work, name, _is_fatal)


@contextmanager
def logging_errors(what: str) -> Iterator[None]:
    """Log and suppress an exception in the ``with`` block.

    Use this only for work that does not modify the replication core or the disk. Failed assertions
    and storage errors propagate.
    """
    try:
        yield
    except AssertionError, EngineError:
        raise
    except Exception as error:
        report(error, f"{what} has failed, but will continue")


class Tasks(TaskSet):
    """The background tasks of a node, which are cancelled when the node stops."""

    def start(self, work: Coroutine[Any, Any, None], name: str) -> None:
        """Run a coroutine in the background until it ends or the node stops."""
        self.add(background(work, name))


def _on_failure(error: Exception, *, name: str, is_vital: bool) -> None:
    if _is_fatal(error):
        report_fault(error)
    elif is_vital:
        broken = AssertionError(f"{name} has ended")
        broken.__cause__ = error
        report_fault(broken)
    else:
        report(error, f"{name} has failed")


def _is_fatal(error: Exception) -> bool:
    return fatal_error_of({"exception": error}) is not None


def report_fault(error: Exception) -> None:
    """Pass an error to the event loop's exception handler even if a caller catches it."""
    context = {"message": "an invariant does not hold", "exception": error}
    asyncio.get_running_loop().call_exception_handler(context)


def fatal_error_of(context: dict[str, Any]) -> Exception | None:
    """Return the error from an event loop exception context if the node must stop, else None.

    The node must stop if its replication state or its disk may be inconsistent: after a failed
    assertion, a storage error, or any exception from the `cluster` package. Other errors are only
    logged.
    """
    error = context.get("exception")
    is_forgotten = "task" in context or "future" in context  # no code awaited the result
    if isinstance(error, AssertionError):
        return error
    if isinstance(error, Exception) and not is_forgotten:
        # Code in `cluster` should never raise. A handler that failed midway leaves a state that no
        # code expects.
        return error if isinstance(error, EngineError) or _passed_through_core(error) else None
    return None


def _passed_through_core(error: Exception) -> bool:
    frames = walk_tb(error.__traceback__)
    return any(
        frame.f_globals.get("__name__", "").startswith("kvstore.cluster.") for frame, _ in frames
    )
