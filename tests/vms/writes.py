"""A client that writes during a step, and the check that no acknowledged write is lost.

Unlike `tests.bench.faults.load`, it is light enough for emulated nodes. Each acknowledged key is
appended to a file, the ledger. So each step also checks the writes of all earlier steps, even those
of an earlier command.
"""

import threading
import time
import uuid
from pathlib import Path
from typing import Final, Self

import kvstore
from tests.bench.faults.read_back import wrong_keys
from tests.support.waiting import wait_for
from tests.vms.lab import TIMEOUT_S
from tests.vms.terminal import WAIT_S

_CONNECT_TIMEOUT_S: Final = 15
"""A busy guest needs longer than the default for a TLS handshake."""
_REST_S: Final = 0.5
_WRITES_MIN: Final = 20
"""Before and after the step, which shows that the cluster works."""


def connect(timeout_s: float) -> kvstore.Client:
    """Connect to the cluster that the environment names."""
    return kvstore.connect(timeout=timeout_s, connect_timeout=_CONNECT_TIMEOUT_S)


class Writer:
    """A context manager that writes new keys."""

    def __init__(self, ledger: Path) -> None:
        self.acknowledged = 0
        self.longest_s = 0.0
        self.errors: list[str] = []
        self._ledger = ledger
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._write, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopping.set()
        self._thread.join()

    def wait_for_writes(self) -> None:
        wanted = self.acknowledged + _WRITES_MIN

        def is_done() -> bool:
            assert self._thread.is_alive(), "the client has crashed"
            return self.acknowledged >= wanted

        wait_for(is_done, "writes are acknowledged", WAIT_S)

    def _write(self) -> None:
        with connect(TIMEOUT_S) as db, self._ledger.open("a") as ledger:
            while not self._stopping.wait(_REST_S):
                key, begin = uuid.uuid4().hex, time.monotonic()
                try:
                    db.put(key, key)
                except (kvstore.Unavailable, kvstore.OutcomeUnknown) as error:
                    self.errors.append(f"{time.strftime('%T')} {error!r}")
                else:
                    print(key, file=ledger, flush=True)
                    self.acknowledged += 1
                self.longest_s = max(self.longest_s, time.monotonic() - begin)


def lost(db: kvstore.Client, ledger: Path) -> list[str]:
    """Return the keys of the ledger that are missing or have a wrong value."""
    return wrong_keys(db, {key: key for key in ledger.read_text().split()})
