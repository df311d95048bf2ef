"""Calls that all processes of a job make together. Without a process group there is one process.

An exception in one process is raised in all of them. Otherwise the others would wait forever.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch.distributed.checkpoint.api import CheckpointException

from kvstore.errors import BadRequest


def own_rank() -> int:
    """Return the rank of this process."""
    return dist.get_rank() if dist.is_initialized() else 0


def rank_count() -> int:
    """Return the number of processes in the job."""
    return dist.get_world_size() if dist.is_initialized() else 1


def on_all_ranks[T](call: Callable[[], T], group: dist.ProcessGroup | None = None) -> list[T]:
    """Call a function in each process, and return all results, by rank."""
    if group is not None and _is_destroyed(group):
        raise BadRequest(
            "the process group was destroyed during a background save; call result() on the"
            " future of save_async before destroy_process_group()"
        )
    if not dist.is_initialized():
        return [call()]
    outcomes: list[Any] = [None] * rank_count()
    try:
        result = call()
    except Exception as error:
        dist.all_gather_object(outcomes, (None, error), group=group)
        raise
    dist.all_gather_object(outcomes, (result, None), group=group)
    for _, failure in outcomes:
        if failure is not None:
            raise failure
    return [result for result, _ in outcomes]


def on_rank_0[T](call: Callable[[], T], group: dist.ProcessGroup | None = None) -> T:
    """Call a function on rank 0, and return its result in all processes."""
    results: list[Any] = on_all_ranks(call if own_rank() == 0 else lambda: None, group)
    result: T = results[0]
    return result


@contextmanager
def interrupts_unwrapped() -> Iterator[None]:
    """Raise this process's Ctrl-C or `SystemExit` as such, and not as PyTorch's failed transfer."""
    try:
        yield
    except CheckpointException as error:
        failure, _ = error.failures.get(own_rank(), (None, None))
        while isinstance(failure, SystemError):  # PyTorch's C++ reader goes on after an error
            failure = failure.__cause__
        if isinstance(failure, KeyboardInterrupt | SystemExit):
            raise failure from None
        raise


def _is_destroyed(group: dist.ProcessGroup) -> bool:
    """Return whether a group was destroyed, even if the job has started a new one since."""
    try:
        dist.get_rank(group)
    except ValueError:
        return True
    return False
