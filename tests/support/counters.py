"""A load that shows lost, doubled and failed writes: threads that increment counters."""

import threading

import kvstore
from kvstore.errors import KVError
from tests.support.waiting import wait_for

KEYS = 512
"""Of each thread: a few in every slot."""

PAUSE_S = 0.01
"""Between two writes while no test waits for more; nodes that start need the CPU."""


class Counters:
    """Threads that increment the counters under `w:` with a client's default settings.

    Now and then they also put many keys at once under `m:`.
    """

    def __init__(self, url, threads=2, *, start=True):
        self._stopping = threading.Event()
        self._hurried = threading.Event()
        self.counted = {}
        """The last answer for each counter."""
        self.errors = []
        self._threads = [threading.Thread(target=self._run, args=(url, n)) for n in range(threads)]
        if start:
            self.start()

    def start(self):
        for thread in self._threads:
            thread.start()

    def _run(self, url, thread):
        with kvstore.connect(url) as db:
            while True:
                for number in range(KEYS):
                    key = f"w:{thread}:{number}"
                    try:
                        self.counted[key] = db.incr(key)
                        if number % 64 == 0:
                            db.put_many({f"m:{key}:{n}": self.counted[key] for n in range(64)})
                    except KVError as error:
                        self.errors.append(error)
                    if self._stopping.is_set():
                        return
                    if not self._hurried.is_set():
                        self._stopping.wait(PAUSE_S)

    def more(self, count):
        """Wait for this many more increments."""
        goal = sum(self.counted.copy().values()) + count
        self._hurried.set()
        wait_for(lambda: sum(self.counted.copy().values()) >= goal, f"{count} more increments")
        self._hurried.clear()

    def stop(self):
        self._stopping.set()
        for thread in self._threads:
            if thread.ident is not None:
                thread.join()

    def check(self, cluster):
        """Stop, and check that no call failed and each counter has the value of its last answer."""
        self.stop()
        assert self.errors == []
        with kvstore.connect(cluster.url, timeout=60) as db:
            assert db.get_many(list(self.counted)) == self.counted
