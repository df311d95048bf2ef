"""Watches of counters, which show events that are lost, doubled or out of order."""

import asyncio
import threading
from collections import defaultdict
from contextlib import contextmanager

import kvstore
from tests.support.waiting import WAIT_S, wait_for


class Counts:
    """The events of counters that are only ever incremented by one."""

    def __init__(self):
        self.values = defaultdict(list)
        """By key, the value of each event; None if a newer value had superseded it."""

    def add(self, event):
        assert event.type in ("put", "superseded"), event
        self.values[event.key].append(event.value)

    @property
    def newest(self):
        return {key: len(values) for key, values in self.values.copy().items()}

    def check(self):
        """The n-th event of a counter is its n-th increment, and the last event has its value."""
        for key, values in self.values.items():
            for number, value in enumerate(values, 1):
                assert value in (number, None), (key, values)
            assert values[-1] is not None, key


class ThreadWatch:
    """A thread that reads a watch of the blocking client."""

    def __init__(self, watch):
        self.counts = Counts()
        self.errors = []
        self._watch = watch
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self):
        try:
            for event in self._watch:
                self.counts.add(event)
        except Exception as error:
            self.errors.append(error)

    def stop(self):
        self._watch.close()
        self._thread.join()
        assert self.errors == []


class LoopWatch:
    """A thread with an event loop that reads a watch of the asyncio client."""

    def __init__(self, url):
        self.counts = Counts()
        self._loop = asyncio.new_event_loop()
        self._started = threading.Event()
        self._thread = threading.Thread(
            target=self._loop.run_until_complete, args=(self._run(url),)
        )
        self._thread.start()
        assert self._started.wait(WAIT_S)

    async def _run(self, url):
        async with kvstore.connect_async(url) as db, db.watch("w:") as self._watch:
            self._started.set()
            async for event in self._watch:
                self.counts.add(event)

    def stop(self):
        self._loop.call_soon_threadsafe(self._watch.close)
        self._thread.join()
        self._loop.close()


@contextmanager
def watched(cluster, counters):
    """Start watches of both clients and then the counters; in the end, check all of them."""
    with kvstore.connect(cluster.url) as db:
        watches = [ThreadWatch(db.watch("w:")), LoopWatch(cluster.url)]
        try:
            counters.start()
            yield
            counters.check(cluster)
            for watch in watches:
                wait_for(lambda: watch.counts.newest == counters.counted, "all events arrive")  # noqa: B023
        finally:
            counters.stop()
            for watch in watches:
                watch.stop()
    for watch in watches:
        watch.counts.check()
