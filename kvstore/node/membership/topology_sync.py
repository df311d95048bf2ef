"""Keeps a node's topology up to date (rule 17 of `protocol.md`).

::

    gossip says "epoch 7", this node has 6 ──> TopologyQuery to the sender ──> document ──┐
    the local copy of the system slot has a new record ──> read it through its primary ───┤
    this node has committed a change ─────────────────────────────────────────────────────┴> adopt

Every gossip frame carries its sender's epoch and nothing else about the topology, so its size does
not grow with the cluster. The sender of a newer epoch has the newer document. Nodes pass on only
*committed* documents, so equal epochs mean equal documents. A voter sees a change first in its own
copy of the system slot. That copy may hold a record that never commits, so the voter asks the
slot's primary.

Nothing here is urgent: a node with an old topology only moves slots to places that are out of date.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, Protocol

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.records import record_version
from kvstore.cluster.topology.codec import decode_topology
from kvstore.cluster.topology.document import Topology, TopologyError
from kvstore.common.log import get_logger
from kvstore.errors import Unavailable
from kvstore.node.clock import Clock
from kvstore.node.membership.topology_record import StoredTopology
from kvstore.node.roster import Roster
from kvstore.node.tasks import Offload

log = get_logger(__name__)

CHECK_INTERVAL_S: Final = 0.5
"""Interval at which a voter checks the version of its local copy of the topology record."""

QUERY_TIMEOUT_MS: Final = 1_000
"""Timeout of a topology request; then the next peer that gossips a newer epoch is asked."""

READ_TIMEOUT_MS: Final = 2_000


class Host(Protocol):
    """What `TopologySync` needs from its node."""

    def adopt(self, topology: Topology) -> None:
        """Replace the topology by this newer one."""

    def ask_for_topology(self, node: NodeId) -> bool:
        """Ask a peer for its topology; return False if there is no link to the peer."""

    def local_record(self) -> bytes | None:
        """Return the topology record from this node's own replica, or None if it has none."""


class TopologySync:
    """Keeps a node's copy of the cluster topology up to date by fetching newer versions.

    Args:
        host: The node whose topology is updated.
        read: Reads the committed topology (`TopologyRecord.read`).
        offload: Runs a blocking function outside the event loop (`kvstore.node.tasks.Offload`).
        clock: Measures the timeouts.
    """

    def __init__(
        self,
        host: Host,
        roster: Roster,
        read: Callable[[int], Awaitable[StoredTopology]],
        offload: Offload,
        clock: Clock,
    ) -> None:
        self._host = host
        self._roster = roster
        self._read = read
        self._offload = offload
        self._clock = clock
        self._wake = asyncio.Event()
        self._document: bytes | None = None
        self._asked_ms = -QUERY_TIMEOUT_MS
        self._checked_version = b""
        """Version of the local record that was checked last."""
        self._failed = False
        """Whether the last attempt to read the committed document failed."""

    def on_epoch(self, sender: NodeId, epoch: int) -> None:
        """Ask a peer for its topology if its gossip names a newer epoch."""
        now_ms = self._clock.now_ms()
        if (
            epoch > self._roster.topology.epoch
            and now_ms - self._asked_ms >= QUERY_TIMEOUT_MS
            and self._host.ask_for_topology(sender)
        ):
            self._asked_ms = now_ms

    def on_document(self, document: bytes) -> None:
        """Queue a peer's encoded topology, to be decoded after this event loop iteration."""
        self._document = document
        self._wake.set()

    async def run(self) -> None:
        """Wait for newer topologies and adopt them, forever."""
        while True:
            try:
                async with asyncio.timeout(CHECK_INTERVAL_S):
                    await self._wake.wait()
            except TimeoutError:
                await self._check_local_record()
            self._wake.clear()
            document = self._document
            self._document = None
            if document is not None:
                await self._adopt_encoded(document)

    async def _adopt_encoded(self, document: bytes) -> None:
        """Decode the topology that a peer has sent, and adopt it if it is newer."""
        try:
            topology = await self._offload(decode_topology, document)
        except TopologyError as error:
            log.error("a peer sent an invalid topology", error=str(error))
            return
        self._asked_ms = -QUERY_TIMEOUT_MS
        self.adopt(topology)

    def adopt(self, topology: Topology) -> None:
        """Adopt a committed topology if it is newer than the current one."""
        mine = self._roster.topology
        if topology.epoch <= mine.epoch:
            return
        if (topology.cluster_id, topology.slot_count) != (mine.cluster_id, mine.slot_count):
            log.error("a peer sent the topology of another cluster", cluster=topology.cluster_name)
            return
        log.info("topology", epoch=topology.epoch, nodes=len(topology.nodes))
        self._host.adopt(topology)

    async def _check_local_record(self) -> None:
        """If this node's replica of the stored topology has changed, adopt the committed topology.

        The local replica can hold a change that never commits, so the topology is read from the
        slot's primary.
        """
        record = self._host.local_record()
        if record is None or record_version(record) == self._checked_version:
            return
        try:
            stored = await self._read(READ_TIMEOUT_MS)
        except Unavailable as error:
            if not self._failed:  # one line, however long this lasts
                log.warning("the topology cannot be read now", error=str(error))
            self._failed = True
            return
        self._failed = False
        if record_version(record) <= stored.version:  # a newer local record is not committed yet
            self._checked_version = record_version(record)
        self.adopt(stored.topology)
