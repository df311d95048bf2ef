from __future__ import annotations

import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvstore.client.transport.fifo_semaphore import FifoSemaphore


def test_a_returning_thread_does_not_overtake_a_waiting_one() -> None:
    permits = FifoSemaphore(1)
    assert permits.acquire(0)
    with ThreadPoolExecutor(1) as threads:
        other = threads.submit(permits.acquire, 5)
        while not permits.waiting:
            time.sleep(0)
        permits.release()
        assert not permits.acquire(0)
        assert other.result()
    permits.release()
    assert permits.acquire(0)


def test_a_thread_that_gives_up_loses_no_permit() -> None:
    permits = FifoSemaphore(3)
    most = threading.BoundedSemaphore(3)

    def work(number: int) -> None:
        for at in range(300):
            if permits.acquire(0.000_1 * ((number + at) % 3)):
                assert most.acquire(blocking=False), "more at a time than there are permits"
                most.release()
                permits.release()

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(work, range(12)))
    assert [permits.acquire(0) for _ in range(4)] == [True, True, True, False]


@pytest.mark.usefixtures("interrupts")
def test_an_interrupted_thread_loses_no_permit() -> None:
    permits = FifoSemaphore(1)
    assert permits.acquire(0)
    waits = threading.get_ident()

    def interrupt() -> None:
        while not permits.waiting:
            time.sleep(0)
        signal.pthread_kill(waits, signal.SIGINT)

    with ThreadPoolExecutor(1) as threads:
        threads.submit(interrupt)
        with pytest.raises(KeyboardInterrupt):
            permits.acquire(2)  # a signal just before the thread blocks is handled after it
    permits.release()
    assert permits.acquire(0)
