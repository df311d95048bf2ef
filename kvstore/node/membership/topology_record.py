"""The stored topology, which is read and replaced like any other key (rule 17 of `protocol.md`).

A replacement is a put with a condition: the version that it was made from must still be the current
one. So of two changes at the same time one succeeds, and the other is told about the conflict.
"""

from collections.abc import Awaitable, Callable
from random import Random
from typing import NamedTuple

import msgspec

from kvstore.client.system_slot import SystemSlot
from kvstore.cluster.operations import Code, Conflict, Done, Failed, Found, Get, Put, Stale
from kvstore.cluster.records import decode_record
from kvstore.cluster.topology.codec import decode_topology, encode_topology
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.system_slot import TOPOLOGY_KEY
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.node.clock import Clock
from kvstore.wire.protocol import Request, Response


class StoredTopology(NamedTuple):
    """The committed topology, and the version of the record that stores it."""

    topology: Topology
    version: bytes


class TopologyRecord:
    """Reads the cluster's stored topology, and replaces it with compare-and-set.

    The record is in the system slot, which is reserved for the cluster's metadata.

    Args:
        submit: Executes a request on this node, or forwards it to the slot's primary
            (`routing.router`).
        clock: Measures the timeouts.
        rng: Generates this object's client id, and the random jitter of retries.
    """

    def __init__(
        self, submit: Callable[[Request], Awaitable[Response]], clock: Clock, rng: Random
    ) -> None:
        self._slot = SystemSlot(submit, clock.now_ms, rng)

    async def read(self, timeout_ms: int) -> StoredTopology:
        """Return the newest committed topology, using a linearizable read.

        Raises:
            Unavailable: the primary of the slot that stores the topology cannot be reached.
        """
        result = await self._slot.call(Get(TOPOLOGY_KEY), b"", timeout_ms)
        if isinstance(result, Found):
            record = decode_record(result.record)
            return StoredTopology(decode_topology(record.value), record.version)
        assert isinstance(result, Failed), "founding has written the document"
        raise Unavailable(f"the cluster's topology cannot be read: {result.detail}")

    async def replace(self, topology: Topology, expect: bytes, timeout_ms: int) -> bool:
        """Store the topology if the record still has version ``expect``; else return False.

        Raises:
            Unavailable: nothing was written.
            OutcomeUnknown: the time ran out, and the document may have been written or not.
        """
        document = msgspec.Raw(encode_topology(topology))
        put = Put(TOPOLOGY_KEY, document, expect=expect)
        result = await self._slot.call(put, expect, timeout_ms)
        if isinstance(result, Done):
            return True
        if isinstance(result, Conflict):
            return False
        if isinstance(result, Stale):
            raise Unavailable("the topology was not changed: its slot changes too quickly")
        assert isinstance(result, Failed)
        if result.code is Code.UNKNOWN:
            raise OutcomeUnknown(f"the topology change may or may not happen: {result.detail}", "")
        raise Unavailable(f"the topology was not changed: {result.detail}")
