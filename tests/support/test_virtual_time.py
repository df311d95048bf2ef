"""Virtual time passes while the loop waits, and only then."""

import asyncio
import sys
import threading
import time

import pytest

from kvstore.node.clock import SystemClock
from kvstore.recipes.clock import boot_time
from kvstore.system.clock import monotonic
from tests.support.virtual_time import VirtualTimeLoop, to_virtual_thread
from tests.support.waiting import WAIT_S


def all_clocks():
    node = SystemClock()
    in_ms = [node.now_ms() / 1_000, node.unix_ms() / 1_000]
    return [asyncio.get_running_loop().time(), time.time(), monotonic(), boot_time(), *in_ms]


@pytest.mark.virtual_time
async def test_all_clocks_advance_by_the_time_waited():
    before = all_clocks()
    await asyncio.sleep(2)
    time.sleep(3_600)  # noqa: ASYNC251
    passed = [now - then for now, then in zip(all_clocks(), before, strict=True)]
    assert passed == pytest.approx([3_602] * len(before), abs=0.01)


@pytest.mark.virtual_time
async def test_a_pause_of_the_process_does_not_count():
    async with asyncio.timeout(0.01):
        threading.Event().wait(0.05)
        for _ in range(3):
            await asyncio.sleep(0)


@pytest.mark.virtual_time
async def test_time_does_not_leap_while_a_thread_or_a_child_works():
    loop = asyncio.get_running_loop()
    assert loop.is_alone()
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-Sc", "input()", stdin=asyncio.subprocess.PIPE
    )
    assert not loop.is_alone()
    await child.communicate(b"\n")
    done = threading.Event()
    waiting = loop.run_in_executor(None, done.wait, WAIT_S)
    begun = time.perf_counter()
    await asyncio.sleep(0.05)
    assert time.perf_counter() - begun >= 0.04
    done.set()
    assert await waiting
    assert loop.is_alone()


@pytest.mark.virtual_time
async def test_a_thread_can_share_the_virtual_time():
    def wait_a_moment():
        time.sleep(0.02)
        return monotonic()

    time.sleep(3_600)  # noqa: ASYNC251
    begun = monotonic()
    assert begun + 0.02 <= await to_virtual_thread(wait_a_moment) <= monotonic()


def test_other_threads_and_later_tests_have_the_real_time():
    async def skip_an_hour():
        time.sleep(3_600)  # noqa: ASYNC251
        return time.monotonic() - await asyncio.to_thread(time.monotonic)

    real = time.monotonic
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        assert runner.run(skip_an_hour()) > 3_000
    assert time.monotonic is real
    assert monotonic() <= real()
