"""How `load` waits for a cluster that is slow, overloaded or briefly unavailable.

A load could repeat a failed call, but its writes would then get new operation ids. A late first
attempt could overwrite a later write, and a conditional put could conflict with itself. Within one
call, each write keeps its id and its log position (rule 5 of `protocol.md`). So the calls get more
time instead, and a load never repeats one.

The client logs the cause when it retries. On a slow link, however, a single attempt can take the
whole time. So a thread reports the wait as well.
"""

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from kvstore.client import Client
from kvstore.client.delays import DelayLog
from kvstore.client.lowlevel import extend_retries

RETRY_S: Final = 60.0
"""Covers a restart of the nodes, and is well below the five minutes in which an upload expires."""

CHECK_EVERY_S: Final = 1.0


class Outages:
    """Makes the writes of one load wait for the cluster, and tells the user when they do."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._delays = DelayLog(time.monotonic)

    @contextmanager
    def tolerated(self) -> Iterator[None]:
        """Enclose the write of one batch, or of one piece of a large value.

        Raises:
            Unavailable: The cluster has never answered. Only ``--timeout`` applies until it does.
        """
        timeout_s = extend_retries(self._client, RETRY_S)
        done = threading.Event()
        try:
            threading.Thread(target=self._report, args=(done, timeout_s), daemon=True).start()
            yield
        finally:
            done.set()

    def _report(self, done: threading.Event, timeout_s: float) -> None:
        since = time.monotonic()
        cause = (
            "a node or the network is slow or unavailable; the load stops if a write is not "
            f"confirmed within {timeout_s:g} s (a longer --timeout raises that)"
        )
        while not done.wait(CHECK_EVERY_S):
            self._delays.warn("the load", "waiting", since, cause)
