"""A rendezvous backend for torchrun. Its entry point is in `kvstore.torch.rendezvous`.

The agents of a job, one per machine, agree on the job's members through one record that they update
with compare-and-swap. The record is stored in the cluster, so a job survives the loss of any one
machine. PyTorch's own backend keeps it in the memory of the endpoint's machine.

All keys expire. The record's TTL is several times the heartbeat timeout after which an agent counts
as dead, and at least a minute. The other keys expire after a day.
"""

import os
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

from torch.distributed import Store
from torch.distributed.elastic.rendezvous import (
    RendezvousConnectionError,
    RendezvousHandler,
    RendezvousParameters,
)
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import (
    RendezvousBackend,
    create_handler,
)

from kvstore.client import UNCONDITIONAL, Client, connect
from kvstore.common.backoff import backoff_s
from kvstore.errors import KVError, VersionConflict

STATE_TTL_S_MIN: Final = 60.0
STATE_TTL_FACTOR: Final = 4
"""TTL of the rendezvous record, as a multiple of an agent's heartbeat timeout."""

STORE_TTL_S: Final = 86_400.0
_POLL_S_FIRST: Final = 0.01
_POLL_S_MAX: Final = 0.2
_TIMEOUT_S: Final = 15.0
"""Timeout for each call to the store. It is longer than a failover."""


def create(parameters: RendezvousParameters) -> RendezvousHandler:
    """Create the rendezvous handler for a job.

    Raises:
        RendezvousConnectionError: the cluster does not answer.
    """
    # By default the workers connect to a TCP store that the first agent opens once for the whole
    # job, and some agents keep its address after that machine is gone. With this setting, the first
    # worker opens a new TCP store in each rendezvous round.
    os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    client = connect(f"kv://{parameters.endpoint}" if parameters.endpoint else None)
    backend = Backend(client, parameters.run_id, state_ttl_s(parameters))
    backend.get_state()
    return create_handler(JobStore(client, parameters.run_id), backend, parameters)


def state_ttl_s(parameters: RendezvousParameters) -> float:
    """Return how many seconds a job's rendezvous state is kept after the job's last heartbeat."""
    interval_s = parameters.get_as_int("keep_alive_interval", 5)  # the defaults of PyTorch
    attempts = parameters.get_as_int("keep_alive_max_attempt", 3)
    return max(STATE_TTL_S_MIN, float(STATE_TTL_FACTOR * interval_s * attempts))


class Backend(RendezvousBackend):  # type: ignore[misc] # torch is not there when types are checked
    """A PyTorch rendezvous backend that stores the rendezvous state under one key."""

    name: str = "kvstore"

    def __init__(self, client: Client, run_id: str, ttl_s: float = STATE_TTL_S_MIN) -> None:
        self._client = client
        self._key = f"torchrun:{{{run_id}}}:rendezvous"
        self._ttl_s = ttl_s

    def get_state(self) -> tuple[bytes, str] | None:
        """Return the rendezvous state and its version, or None if no state is stored."""
        try:
            entry = self._client.get_entry(self._key, timeout=_TIMEOUT_S)
        except KVError as error:
            raise RendezvousConnectionError(f"the store does not answer: {error}") from error
        return None if entry is None else (entry.value, entry.version)

    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, str, bool] | None:
        """Replace the state if its version is still ``token`` (compare-and-swap).

        Return the current state, its version, and whether this call wrote it. Return None if the
        swap failed and there is no state.
        """
        condition: dict[str, Any] = {"if_version": token} if token else {"if_absent": True}
        try:
            version = self._client.put(
                self._key, state, ttl=self._ttl_s, timeout=_TIMEOUT_S, **condition
            )
        except VersionConflict:
            present = self.get_state()
            return None if present is None else (*present, False)
        except KVError as error:
            raise RendezvousConnectionError(f"the store does not answer: {error}") from error
        return state, version, True


class JobStore(Store):  # type: ignore[misc] # torch is not there when types are checked
    """The `torch.distributed.Store` through which torchrun's agents exchange ranks and addresses.

    It implements the methods of the base class on ringkv. Keys are strings, and values are bytes.
    """

    def __init__(self, client: Client, run_id: str) -> None:
        super().__init__()
        self._client = client
        self._prefix = f"torchrun:{{{run_id}}}:store/"
        self._default_timeout = timedelta(minutes=5)

    @property
    def timeout(self) -> timedelta:
        """The default timeout of `get` and `wait`."""
        return self._default_timeout

    def set_timeout(self, timeout: timedelta) -> None:
        """Set the default timeout of `get` and `wait`."""
        self._default_timeout = timeout

    def set(self, key: str, value: str | bytes) -> None:
        """Store a value."""
        self._client.put(self._prefix + key, _bytes(value), ttl=STORE_TTL_S, timeout=_TIMEOUT_S)

    def get(self, key: str) -> bytes:
        """Return the value of a key, waiting until the key exists."""
        self.wait([key])
        return _bytes(self._client.get(self._prefix + key, b"", timeout=_TIMEOUT_S))

    def add(self, key: str, amount: int) -> int:
        """Add ``amount`` to the counter at a key, and return the new value."""
        return self._client.incr(self._prefix + key, amount, ttl=STORE_TTL_S, timeout=_TIMEOUT_S)

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Set a key to ``desired`` if its value is ``expected``. Return the resulting value."""
        full = self._prefix + key
        while True:
            entry = self._client.get_entry(full, timeout=_TIMEOUT_S)
            present = b"" if entry is None else _bytes(entry.value)
            if present != _bytes(expected):
                return present or _bytes(expected)  # like the base class for a missing key
            version = UNCONDITIONAL if entry is None else entry.version
            with suppress(VersionConflict):
                self._client.put(
                    full,
                    _bytes(desired),
                    ttl=STORE_TTL_S,
                    if_version=version,
                    if_absent=entry is None,
                    timeout=_TIMEOUT_S,
                )
                return _bytes(desired)

    def delete_key(self, key: str) -> bool:
        """Delete a key; returns whether it existed."""
        return self._client.delete(self._prefix + key, timeout=_TIMEOUT_S)

    deleteKey = delete_key  # noqa: N815 - by this name PyTorch calls it from C++

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys exist."""
        wanted = [self._prefix + key for key in keys]
        return len(self._client.get_many(wanted, timeout=_TIMEOUT_S)) == len(set(wanted))

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait until all keys exist.

        Raises:
            LookupError: some keys still do not exist after the timeout.
        """
        limit = self._default_timeout if timeout is None else timeout
        until = time.monotonic() + limit.total_seconds()
        retries = 0
        while not self.check(keys):
            if time.monotonic() >= until:
                raise LookupError(
                    f"these keys were not all set within {limit}: {', '.join(keys):.200}"
                )
            time.sleep(backoff_s(retries, _POLL_S_FIRST, _POLL_S_MAX))
            retries += 1


def _bytes(value: Any) -> bytes:
    """Convert a value to bytes as PyTorch's stores do: numbers become decimal text."""
    return value if isinstance(value, bytes) else str(value).encode()
