"""Make phases from calls, for stores whose connections stay open between phases."""

from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from functools import partial

from tests.bench.common.loops import TASKS, at_half_of_peak, in_tasks, repeat
from tests.bench.compare.store import Load, Phase

type LoadCall = Callable[[Load], Awaitable[object]]


def blocking_phase(call: Callable[[Load], object], keys_per_call: int = 1) -> Phase:
    """Make a phase in which one caller repeats a blocking call."""
    return lambda load, seconds: repeat(lambda: call(load), seconds, keys_per_call)


def tasks_phase(call: LoadCall, tasks: int = TASKS) -> Phase:
    """Make a phase in which each task repeats a call."""
    return lambda load, seconds: in_tasks(nullcontext(partial(call, load)), seconds, tasks)


def concurrent_phases(name: str, call: LoadCall) -> dict[str, Phase]:
    """Make the phases of a call at its highest rate, and at half of that."""
    return {
        f"{name}-{TASKS}-tasks": tasks_phase(call),
        f"{name}-half-peak": lambda load, s: at_half_of_peak(nullcontext(partial(call, load)), s),
    }
