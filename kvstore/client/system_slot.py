"""Single operations on the system slot, each executed at most once.

The system slot holds cluster-wide data: the topology and the access tokens. An operation has one
id. If the outcome of an attempt is unknown, the same operation is sent again as a retry (rule 5 of
`protocol.md`), with the version that was read as ``seen``, because that is a committed position of
the slot. If that position is older than the slot's key log, the slot says so, and the operation
begins again with a newer ``seen``.
"""

import asyncio
from collections.abc import Awaitable, Callable
from itertools import count
from random import Random
from typing import Final

from kvstore.cluster.operations import Code, Failed, Operation, Result, Stale
from kvstore.wire.protocol import Request, Response

PAUSE_S: Final = 0.1
"""Pause between attempts, in seconds, before jitter is applied."""


class SystemSlot:
    """A client of the system slot, the replicated slot that holds the cluster's own metadata.

    Args:
        submit: Sends a request to any node, and returns the response.
        now_ms: A monotonic clock in milliseconds.
        rng: Random numbers for the client id, and for the jitter of retry delays.
    """

    def __init__(
        self,
        submit: Callable[[Request], Awaitable[Response]],
        now_ms: Callable[[], int],
        rng: Random,
    ) -> None:
        self._submit = submit
        self._now_ms = now_ms
        self._rng = rng
        self._client = rng.getrandbits(63)
        self._numbers = count(1)

    async def call(self, op: Operation, seen: bytes, timeout_ms: int) -> Result:
        """Execute one operation in the system slot, and return its result.

        The operation is retried until it succeeds, fails permanently or times out. For a write,
        `seen` is a committed log position that the caller knows, which the primary needs to detect
        duplicates. For a read, it is empty.
        """
        number = next(self._numbers)
        until_ms = self._now_ms() + timeout_ms
        unknown = None
        while True:
            retry = unknown is not None  # R5: a refused attempt has written nothing
            left_ms = max(until_ms - self._now_ms(), 1)
            request = Request(
                id=0,
                client=self._client,
                number=number,
                retry=retry,
                timeout_ms=left_ms,
                hops=0,
                ops=[op],
                seen=[seen],
                system=True,
            )
            (result,) = (await self._submit(request)).results
            if isinstance(result, Stale) and not retry and self._now_ms() < until_ms:
                number = next(self._numbers)  # R5: nothing was executed, so a new id is safe
                seen = result.position
                continue
            if not isinstance(result, Failed):
                return result
            if result.code is Code.UNKNOWN:
                unknown = result  # a later refusal says nothing about this attempt (R5)
            elif result.code not in (Code.UNAVAILABLE, Code.OVERLOADED):
                return unknown or result
            pause_s = PAUSE_S * self._rng.uniform(0.5, 1.0)
            if self._now_ms() + 1_000 * pause_s >= until_ms:
                return unknown or result
            await asyncio.sleep(pause_s)
