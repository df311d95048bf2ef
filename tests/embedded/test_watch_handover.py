"""Events pass from the store's thread to the watch's reader, even if the reader stops waiting."""

import asyncio
from contextlib import suppress

import kvstore
from kvstore.embedded.thread import CallTimedOut, LoopThread
from tests.support.waiting import WAIT_S, until, wait_for


def test_events_survive_a_wait_that_times_out_as_they_arrive(monkeypatch):
    """So it happens if the process is paused, for example by a debugger."""
    call = LoopThread.call

    def time_out_after_the_events(*arguments):
        call(*arguments)
        raise CallTimedOut

    with kvstore.open(":memory:", timeout=WAIT_S) as db, db.watch("key") as changes:
        db.put("key", 1)
        with monkeypatch.context() as patch:
            patch.setattr(LoopThread, "call", time_out_after_the_events)
            event = changes.poll(0.1)
        db.put("key", 2)
        assert (event or next(changes)).value == 1


async def test_events_survive_a_wait_that_is_cancelled_as_they_arrive():
    async with kvstore.open_async(":memory:", timeout=WAIT_S) as db, db.watch("key") as changes:
        store = db._driver.transport._transport
        reading = asyncio.ensure_future(anext(changes))
        await until(lambda: store.thread._calls, "the watch waits on the store's thread")
        (listening,) = store.thread._calls
        kvstore.Client(db._driver.core, store, timeout=WAIT_S).put("key", 1)
        wait_for(lambda: listening.is_done, "the store's thread has the event")
        reading.cancel()
        with suppress(asyncio.CancelledError):
            await reading
        await db.put("key", 2)
        assert (await anext(changes)).value == 1
