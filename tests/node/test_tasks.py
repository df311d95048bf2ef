import asyncio
from typing import Any

import pytest

from kvstore.node import tasks
from kvstore.node.tasks import background, fatal_error_of

pytestmark = pytest.mark.virtual_time


async def reported_errors(ends: Any, *, is_vital: bool = False) -> list[dict[str, Any]]:
    heard: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: heard.append(context))

    async def work() -> None:
        await asyncio.sleep(0)
        ends()

    task = background(work(), "topology", is_vital=is_vital)
    await asyncio.wait([task])
    await asyncio.sleep(0)
    return heard


def fail() -> None:
    raise ValueError("odd")


async def test_an_error_in_the_background_is_reported_and_does_not_end_the_node() -> None:
    (context,) = await reported_errors(fail)
    assert context["message"] == "topology has failed"
    assert isinstance(context["exception"], ValueError)
    assert fatal_error_of(context) is None


async def test_a_failed_assertion_in_the_background_ends_the_node() -> None:
    def break_promise() -> None:
        raise AssertionError("promised")

    (context,) = await reported_errors(break_promise)
    assert fatal_error_of(context) is context["exception"]


async def test_a_node_ends_without_its_vital_work() -> None:
    (context,) = await reported_errors(fail, is_vital=True)
    broken = fatal_error_of(context)
    assert str(broken) == "topology has ended"
    assert broken is not None
    assert isinstance(broken.__cause__, ValueError)


async def test_endless_work_begins_again_after_an_error() -> None:
    """Regression: a node that failed to compute its owners stopped following the topology."""
    heard: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: heard.append(context))
    begun = 0

    async def work() -> None:
        nonlocal begun
        begun += 1
        if begun < 3:
            raise ValueError("odd")

    await tasks.endless(work, "topology")
    assert begun == 3
    assert [context["message"] for context in heard] == [
        "topology has failed, and is restarting"
    ] * 2


async def test_a_task_that_ends_normally_is_not_reported() -> None:
    assert await reported_errors(lambda: None) == []


async def test_a_cancelled_task_is_not_reported() -> None:
    def cancel() -> None:
        raise asyncio.CancelledError

    assert await reported_errors(cancel) == []
