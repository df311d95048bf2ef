"""A small steady load that measures how a fault affects a client: pauses and lost writes.

One thread writes rising numbers to a few keys, and reads each key before it overwrites it. The read
must return the last acknowledged number, or that of a write with an unknown outcome, which may take
effect late. Otherwise the acknowledged write is *lost*. This must never happen.
"""

import threading
import time
from typing import Final, NamedTuple, Self

from kvstore.client import Client, connect
from kvstore.errors import KVError, OutcomeUnknown

KEYS: Final = [f"up:load:{n}" for n in range(64)]
PAUSE_S: Final = 0.002
TTL_S: Final = 3_600
WINDOW_S: Final = 2.0


class _Write(NamedTuple):
    number: int
    expires_at: float
    """The earliest expiry, on the wall clock, which also advances while the computer sleeps."""


class SteadyLoad:
    """Writes to a cluster in the background, to measure how faults affect a client.

    The writes run during the ``with`` block. Any thread may read the statistics.
    """

    def __init__(self, url: str) -> None:
        self._url = url
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="steady load", daemon=True)
        self._unchecked: dict[str, _Write] = {}
        self._unknown_numbers: list[int] = []
        self._times: list[float] = []
        self.writes = 0
        self.lost = 0
        self.failed = 0
        self.unknown = 0
        self._pause_longest_s = 0.0
        self._last_success: float | None = None
        self.last_error = ""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopping.set()
        self._thread.join()

    def begin_fault(self) -> None:
        """Start measuring the effect of a newly injected fault, such as a killed node.

        This resets the longest time without a successful write, and the last error.
        """
        self._pause_longest_s = 0.0
        self.last_error = ""

    def pause_longest_s(self) -> float:
        """Return the longest time without a successful write since `begin_fault`, up to now."""
        last = self._last_success
        present = time.monotonic() - last if last is not None else 0.0
        return max(self._pause_longest_s, present)

    @property
    def rate(self) -> float:
        """Writes per second over the last two seconds."""
        now = time.monotonic()
        return sum(at > now - WINDOW_S for at in list(self._times)) / WINDOW_S

    def _run(self) -> None:
        with connect(self._url) as client:
            number = 0
            while not self._stopping.is_set():
                number += 1
                key = KEYS[number % len(KEYS)]
                try:
                    self._check(client, key)
                    write = _Write(number, expires_at=time.time() + TTL_S)
                    client.put(key, number, ttl=TTL_S)
                    self._unchecked[key] = write
                    self.writes += 1
                    now = time.monotonic()
                    pause_s = now - (self._last_success or now)
                    self._pause_longest_s = max(self._pause_longest_s, pause_s)
                    self._last_success = now
                    self._times = [*self._times[-2_000:], now]
                except OutcomeUnknown as error:
                    self.unknown += 1
                    self._unknown_numbers.append(number)
                    self.last_error = str(error)
                except KVError as error:
                    self.failed += 1
                    self.last_error = str(error)
                self._stopping.wait(PAUSE_S)

    def _check(self, client: Client, key: str) -> None:
        """Read the key's last acknowledged write back, and count it if it is lost."""
        if key not in self._unchecked:
            return
        found = client.get(key)
        write = self._unchecked.pop(key)
        may_have_expired = time.time() >= write.expires_at
        if found != write.number and found not in self._unknown_numbers and not may_have_expired:
            self.lost += 1
