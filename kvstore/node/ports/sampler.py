"""Samples the operations of clients for `kvstore top`.

A node samples for one second when it is asked, and all who ask during that second share the result.
So there is no session to end: when nobody asks, a request costs one check of `Sampler.is_on`.

The sample begins with every operation. Whenever it is full, a random half is dropped and the
sampling probability is halved. So memory is fixed, and the work grows only with the logarithm of
the load. The gaps between sampled operations are random, because a fixed stride could miss a key
that a program uses in a fixed rhythm.

Only the node that a client has called samples a request, so a forwarded request counts once.
"""

import asyncio
from collections.abc import Iterator, Sequence
from math import log
from random import Random
from typing import Final

from kvstore.cluster.limits import FRAME_BYTES_MAX, KEY_BYTES_MAX
from kvstore.cluster.operations import Atomic, Check, Conflict, Get, Operation, Result, Scan
from kvstore.cluster.replication.outputs import Records
from kvstore.common.tasks import shielded
from kvstore.node.ports.request_metrics import by_key, key_of, size_of
from kvstore.security.access import Access
from kvstore.wire.samples import SAMPLE_S, Kind, Sample, SampledOperation

OPERATIONS_MAX: Final = 512
"""Size of a full sample. It has a key with 5 % of a busy node's operations 13 to 26 times."""

assert OPERATIONS_MAX * KEY_BYTES_MAX < FRAME_BYTES_MAX // 2

_READS: Final[dict[type, Kind]] = {Check: "read", Get: "read", Scan: "scan"}


class Sampler:
    """Takes random samples of the operations that this node answers.

    Args:
        rng: Chooses the operations.
    """

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self.is_on = False
        """Whether a sample is being taken. Call `add` and `add_gets` only then."""
        self._result: asyncio.Future[Sample]
        self._operations: list[SampledOperation] = []
        self._probability = 1.0
        self._gap = 0
        """Number of operations to skip before the next one is sampled."""

    async def take(self) -> Sample:
        """Start a sample unless one is being taken, and return it when it is complete."""
        if not self.is_on:
            loop = asyncio.get_running_loop()
            self.is_on = True
            self._result = loop.create_future()
            loop.call_later(SAMPLE_S, self._finish, loop.time())
        return await shielded(self._result)

    def _finish(self, begun: float) -> None:
        seconds = asyncio.get_running_loop().time() - begun
        self._result.set_result(Sample(self._operations, rate=1 / self._probability / seconds))
        self.is_on = False
        self._operations = []
        self._probability = 1.0
        self._gap = 0

    def add(self, caller: Access, ops: Sequence[Operation], results: Sequence[Result]) -> None:
        """Offer the operations of an answered request to the sample."""
        if self._gap >= len(ops) and Atomic not in map(type, ops):
            self._gap -= len(ops)
            return
        pairs = by_key(ops, results)
        for index in self._choose(len(pairs)):
            op, result = pairs[index]
            key = key_of(op)
            kind = _READS.get(type(op), "write")
            is_conflict = type(result) is Conflict and result.key in (b"", key)
            size = size_of(op, result)
            self._operations.append(
                SampledOperation(kind, key, size, is_conflict, caller.name, caller.address)
            )

    def add_gets(self, caller: Access, keys: Sequence[bytes], records: Records) -> None:
        """Offer gets of the fast path, which has no objects for operations and results."""
        for index in self._choose(len(keys)):
            key = keys[index]
            size = len(key) + len(records[index] or b"")
            self._operations.append(
                SampledOperation("read", key, size, False, caller.name, caller.address)
            )

    def _choose(self, count: int) -> Iterator[int]:
        """Yield the indexes to sample among the next ``count`` operations, and make room."""
        random = self._rng.random
        index = self._gap
        while index < count:
            yield index
            while len(self._operations) >= OPERATIONS_MAX:
                self._operations = [kept for kept in self._operations if random() < 0.5]
                self._probability /= 2
            index += 1
            if self._probability < 1:  # the gaps have a geometric distribution
                index += int(log(1 - random(), 1 - self._probability))
        self._gap = index - count
