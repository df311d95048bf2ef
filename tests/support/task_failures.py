"""Makes running tasks fail, as a bug would: the future that a task awaits raises an error."""

import asyncio

from tests.support.waiting import until


class Injected(Exception):
    """An error that no product code expects."""


def tasks_named(name):
    """Return the tasks that have this name, or whose coroutine has it."""
    tasks = asyncio.all_tasks()
    return [task for task in tasks if name in (task.get_name(), task.get_coro().__qualname__)]


async def fail_task(name):
    """Wait until tasks with this name wait for something other than a restart; make them fail."""

    def inject():
        return [task for task in tasks_named(name) if not _awaits_restart(task) and _inject(task)]

    await until(inject, f"{name} waits")


def fail_all_tasks():
    """Make every waiting task of the product fail. Return their names."""
    ours = [
        task
        for task in asyncio.all_tasks()
        if task.get_coro().cr_frame.f_globals["__name__"].startswith("kvstore.")
    ]
    return {task.get_name() for task in ours if _inject(task)}


def _awaits_restart(task):
    coroutine = task.get_coro()
    awaited = getattr(coroutine.cr_await, "__name__", "")
    return coroutine.__name__ == "restarting" and awaited == "sleep"


def _inject(task):
    awaited = task._fut_waiter
    if type(awaited) is not asyncio.Future or awaited.done():
        return False
    awaited.set_exception(Injected(f"injected into {task.get_name()}"))
    return True
