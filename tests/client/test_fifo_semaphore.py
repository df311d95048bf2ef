import threading
import time
from concurrent.futures import ThreadPoolExecutor

from kvstore.client.transport.fifo_semaphore import FifoSemaphore
from tests.support.waiting import WAIT_S, wait_for


def test_a_returning_thread_does_not_overtake_a_waiting_one() -> None:
    permits = FifoSemaphore(1)
    assert permits.acquire("first", 0)
    with ThreadPoolExecutor(1) as threads:
        other = threads.submit(permits.acquire, "other", WAIT_S)
        wait_for(lambda: permits.waiting, "the other thread waits")
        permits.release("first")
        assert not permits.acquire("again", 0)
        permits.release("again")
        assert other.result()
    permits.release("other")
    assert permits.acquire("last", 0)


def test_a_thread_that_gives_up_loses_no_permit() -> None:
    permits = FifoSemaphore(3)
    most = threading.BoundedSemaphore(3)

    def work(number: int) -> None:
        for at in range(300):
            ticket = object()
            if permits.acquire(ticket, 0.000_1 * ((number + at) % 3)):
                assert most.acquire(blocking=False), "more at a time than there are permits"
                time.sleep(0)
                most.release()
            permits.release(ticket)

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(work, range(12)))
    assert [permits.acquire(ticket, 0) for ticket in range(4)] == [True, True, True, False]


def test_a_second_release_frees_no_second_permit() -> None:
    permits = FifoSemaphore(1)
    assert permits.acquire("first", 0)
    permits.release("first")
    permits.release("first")
    assert [permits.acquire(ticket, 0) for ticket in range(2)] == [True, False]
