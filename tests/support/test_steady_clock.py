"""The clocks for tests with threads."""

import ctypes
import time
from concurrent.futures import Future, ThreadPoolExecutor
from threading import Timer

import pytest

from kvstore.recipes.clock import boot_time
from kvstore.system.clock import monotonic
from tests.support.steady_clock import steady_clock  # noqa: F401
from tests.support.waiting import wait_for


def read_clocks():
    return [time.monotonic(), time.time(), time.time_ns() / 1e9, monotonic(), boot_time()]


def passed_since(before):
    return [now - then for now, then in zip(read_clocks(), before, strict=True)]


def test_a_pause_of_the_process_is_left_out_in_all_threads():
    before = read_clocks()
    ctypes.PyDLL(None).usleep(500_000)  # keeps the interpreter's lock, so no thread runs
    with ThreadPoolExecutor(1) as pool:
        assert max(pool.submit(passed_since, before).result()) < 0.4


def test_time_passes_while_the_process_waits():
    before = read_clocks()
    wait_for(lambda: min(passed_since(before)) > 0.05, "all clocks advance")
    with pytest.raises(TimeoutError):
        Future().result(0.02)


def test_no_timeout_expires_while_the_clock_is_stopped(steady_clock):  # noqa: F811
    future = Future()
    with steady_clock.stopped():
        Timer(0.1, future.set_result, ["late"]).start()
        assert future.result(0.05) == "late"
