"""A rendezvous backend for torchrun; `kvstore.torch.rendezvous` is the way to it.

The agents of a job, one for each machine, agree on its members through one record that they replace
on the condition that it is unchanged. It lies in the cluster, so a job outlives any one machine.
PyTorch's own backend keeps it in the memory of the machine that the endpoint names.

Everything expires: the record when several times as many heartbeats are missing as make an agent
count as dead, but not within a minute; the other keys after a day.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

from torch.distributed import Store
from torch.distributed.elastic.rendezvous import RendezvousConnectionError
from torch.distributed.elastic.rendezvous.dynamic_rendezvous import (
    RendezvousBackend,
    create_handler,
)

from kvstore.client import Client, connect
from kvstore.errors import KVError, VersionConflict

if TYPE_CHECKING:
    from torch.distributed.elastic.rendezvous import RendezvousHandler, RendezvousParameters

STATE_TTL_S_MIN: Final = 60.0
DEATHS: Final = 4
"""The record lives so many times as long as a silent agent."""

STORE_TTL_S: Final = 86_400.0
_PAUSE_SECONDS: Final = (0.01, 0.2)
_TIMEOUT_S: Final = 15.0
"""For each call: longer than a failover."""


def create(parameters: RendezvousParameters) -> RendezvousHandler:
    """Make the handler for a job.

    Raises:
        RendezvousConnectionError: the cluster does not answer.
    """
    # By default the workers meet at a port that the first agent opens once for the whole job, and
    # some agents keep its address when that machine is gone. With this the first worker opens one
    # in each round.
    os.environ.setdefault("TORCH_DISABLE_SHARE_RDZV_TCP_STORE", "1")
    client = connect(f"kv://{parameters.endpoint}" if parameters.endpoint else None)
    backend = Backend(client, parameters.run_id, state_ttl_s(parameters))
    backend.get_state()
    return create_handler(JobStore(client, parameters.run_id), backend, parameters)


def state_ttl_s(parameters: RendezvousParameters) -> float:
    """Return how long the record of a job lives after its last heartbeat."""
    interval_s = parameters.get_as_int("keep_alive_interval", 5)  # the defaults of PyTorch
    attempts = parameters.get_as_int("keep_alive_max_attempt", 3)
    return max(STATE_TTL_S_MIN, float(DEATHS * interval_s * attempts))


class Backend(RendezvousBackend):  # type: ignore[misc] # torch is not there when types are checked
    """Keeps the state of a rendezvous in a key."""

    name: str = "kvstore"

    def __init__(self, client: Client, run_id: str, ttl_s: float = STATE_TTL_S_MIN) -> None:
        self._client = client
        self._key = f"torchrun:{{{run_id}}}:rendezvous"
        self._ttl_s = ttl_s

    def get_state(self) -> tuple[bytes, str] | None:
        """Return the state and its version, or None."""
        try:
            entry = self._client.get_entry(self._key, timeout=_TIMEOUT_S)
        except KVError as error:
            raise RendezvousConnectionError(f"the store does not answer: {error}") from error
        return None if entry is None else (entry.value, entry.version)

    def set_state(self, state: bytes, token: Any = None) -> tuple[bytes, str, bool] | None:
        """Replace the state if it still has this version; says whether it had."""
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
    """The `torch.distributed.Store` by which agents exchange ranks and addresses.

    Its methods are those of the base class; keys are text, values bytes.
    """

    def __init__(self, client: Client, run_id: str) -> None:
        super().__init__()
        self._client = client
        self._prefix = f"torchrun:{{{run_id}}}:store/"
        self._default_timeout = timedelta(minutes=5)

    @property
    def timeout(self) -> timedelta:
        """How long `get` and `wait` wait."""
        return self._default_timeout

    def set_timeout(self, timeout: timedelta) -> None:
        """Set how long `get` and `wait` wait."""
        self._default_timeout = timeout

    def set(self, key: str, value: str | bytes) -> None:
        """Store a value."""
        self._client.put(self._prefix + key, _bytes(value), ttl=STORE_TTL_S, timeout=_TIMEOUT_S)

    def get(self, key: str) -> bytes:
        """Return a value; waits until there is one."""
        self.wait([key])
        return _bytes(self._client.get(self._prefix + key, b"", timeout=_TIMEOUT_S))

    def add(self, key: str, amount: int) -> int:
        """Add to a number and return it."""
        return self._client.incr(self._prefix + key, amount, ttl=STORE_TTL_S, timeout=_TIMEOUT_S)

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Replace a value if it is as expected; returns the value that is there afterwards."""
        full = self._prefix + key
        while True:
            entry = self._client.get_entry(full, timeout=_TIMEOUT_S)
            present = b"" if entry is None else _bytes(entry.value)
            if present != _bytes(expected):
                return present or _bytes(expected)  # as the base class says it of a missing key
            version = None if entry is None else entry.version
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
            LookupError: they did not within the timeout.
        """
        limit = self._default_timeout if timeout is None else timeout
        until = time.monotonic() + limit.total_seconds()
        pause = _PAUSE_SECONDS[0]
        while not self.check(keys):
            if time.monotonic() >= until:
                raise LookupError(f"not within {limit}: {', '.join(keys):.200}")
            time.sleep(pause)
            pause = min(2 * pause, _PAUSE_SECONDS[1])


def _bytes(value: Any) -> bytes:
    """Return a value as the base class has it: numbers are decimal text."""
    return value if isinstance(value, bytes) else str(value).encode()
