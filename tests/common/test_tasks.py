"""Each way to start a task does with a failure what its name says."""

import asyncio
import gc

import pytest

from kvstore.common.tasks import (
    RESTART_DELAY_S,
    TaskSet,
    running,
    shielded,
    start_awaited,
    start_logged,
    start_restarting,
    start_vital,
)
from tests.support.task_failures import Injected, fail_task
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def wait_for_ever():
    await asyncio.Future()


async def test_an_awaited_task_raises_its_own_error_in_the_owner_and_logs_nothing(caplog):
    task = start_awaited(wait_for_ever(), "work")
    await fail_task("work")
    with pytest.raises(Injected):
        async with running(task):
            await asyncio.wait([task])
    assert caplog.records == []


async def test_a_failure_is_logged_while_the_owner_still_keeps_the_task(caplog):
    task = start_logged(wait_for_ever(), "work")
    await fail_task("work")
    await until(lambda: "work has failed" in caplog.text, "the failure is logged")
    assert caplog.records[0].exc_info[1] is task.exception()


async def test_a_vital_task_ends_its_owner(caplog):
    ended = asyncio.Event()
    task = start_vital(wait_for_ever(), "work", ended.set)
    await fail_task("work")
    await ended.wait()
    assert caplog.records[0].exc_info[1] is task.exception()


async def test_neither_a_result_nor_a_cancellation_is_a_failure(caplog):
    ended = asyncio.Event()
    await start_vital(asyncio.sleep(1), "work", ended.set)
    async with running(start_vital(wait_for_ever(), "work", ended.set)):
        await asyncio.sleep(0)
    assert not ended.is_set()
    assert caplog.records == []


async def test_work_restarts_after_a_delay_until_it_returns(caplog):
    starts = []

    async def work():
        starts.append(asyncio.get_running_loop().time())
        if len(starts) < 3:
            raise Injected
        return "result"

    assert await start_restarting(work, "work") == "result"
    assert starts[2] - starts[0] == pytest.approx(2 * RESTART_DELAY_S, abs=0.1)
    assert caplog.text.count("work has failed, and is restarting") == 2


async def test_work_that_fails_while_it_is_cancelled_does_not_restart(caplog):
    async def work():
        try:
            await wait_for_ever()
        finally:
            raise Injected

    async with asyncio.timeout(10), running(start_restarting(work, "work")) as task:
        await asyncio.sleep(0)
    assert task.cancelled()
    assert "work has failed while it was stopping" in caplog.text


async def test_a_task_set_cancels_its_tasks_in_the_order_of_their_start():
    cancelled = []

    async def work(number):
        try:
            await asyncio.Event().wait()
        finally:
            cancelled.append(number)

    tasks = TaskSet()
    for number in range(50):
        tasks.add(start_awaited(work(number)))
    await asyncio.sleep(0)
    await tasks.close()
    assert cancelled == [*range(50)]


@pytest.mark.parametrize("is_retrieved", [True, False])
async def test_a_failure_after_the_waiter_has_left_is_reported_unless_retrieved(is_retrieved):
    loop = asyncio.get_running_loop()
    reported = []
    loop.set_exception_handler(lambda _, context: reported.append(context["message"]))
    future = loop.create_future()
    leaving = start_awaited(shielded(future))
    await asyncio.sleep(0)
    leaving.cancel()
    await asyncio.wait([leaving])
    future.set_exception(Injected())
    if is_retrieved:
        future.exception()
    del future, leaving
    await asyncio.sleep(0)
    gc.collect()
    assert reported == ([] if is_retrieved else ["Future exception was never retrieved"])


async def test_the_waiter_of_a_shielded_future_gets_its_failure():
    future = asyncio.get_running_loop().create_future()
    future.get_loop().call_soon(future.set_exception, Injected())
    with pytest.raises(Injected):
        await shielded(future)
