"""Keep this node out of the cluster if its data directory is an old copy.

`topology.starts` has the rules. This module stores this node's list of starts and what it remembers
about other nodes, and compares them when two nodes meet.

If a node finds out that its data is an old copy, it records that on its disk and tells the other
nodes, so that `kvstore doctor` can report it. The node takes no part in the cluster, and its
process ends. It is replaced like a node with a lost disk.

A node that an operator has declared lost (*given up*, rule 19) counts as an old copy forever. Each
handshake lists these nodes, so that clients and nodes that join later avoid them too.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable
from random import Random
from typing import Final

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.starts import GIVEN_UP, Start, is_old_copy, next_starts
from kvstore.common.log import get_logger
from kvstore.errors import SetupError
from kvstore.node.dialling import Dialler
from kvstore.node.membership.founding import ask, greet
from kvstore.storage import keyspace
from kvstore.storage.engine import Engine, Table
from kvstore.storage.group_commit import Commit
from kvstore.wire.protocol import OLD_COPY, Hello, Refused, Welcome

log = get_logger(__name__)

WRITING_INTERVAL_MS: Final = 1_000
"""Minimum interval between two marks (increments of the stored counter `Start.marks`).

After this long without a mark, the next write is marked at once. The starts of other nodes are
stored at most this often too.
"""

IDLE_INTERVAL_MS: Final = 10_000
"""Interval between two increments of `Start.marks` on a node that writes nothing.

These marks matter if another node goes down: it cannot remember later ones.
"""

HANDSHAKE_TIMEOUT_S: Final = 0.5
"""Time that a starting node waits for the other nodes' handshakes, to check its data.

A running node answers within milliseconds. Nodes that do not are checked when they connect.
"""

_OLD_COPY: Final = (
    "this node's data directory is an old copy: node {peer!r} remembers a later state of it. "
    "Writes that were acknowledged since then are missing, so the node takes no part in the "
    "cluster. Move the directory away and run `kvstore replace NODE --join HOST:PORT`; the others "
    "fill the new one. Only if all nodes were restored from copies, start each of them once with "
    "--restored, which accepts the data as it is"
)

_GIVEN_UP: Final = (
    "this node's disk was given up with `kvstore accept-loss`, according to node {peer!r}. The"
    " cluster has continued without it, so the node takes no part in the cluster. The directory"
    " may hold writes that the cluster lacks: `kvstore dump FILE --data-dir DIRECTORY` reads them."
    " To use this machine again, move the directory away and run `kvstore replace NODE --join"
    " HOST:PORT`"
)

_starts_decoder = msgspec.msgpack.Decoder(tuple[Start, ...])
_others_decoder = msgspec.msgpack.Decoder(dict[NodeId, Start])


class OldCopy(SetupError):
    """This node's data directory is outdated, for example restored from a disk snapshot.

    The message says what to do.
    """


class OldCopies:
    """Detects nodes that run on an outdated data directory, such as a restored disk snapshot.

    Each time a node's process starts, it makes a `Start` record with an id and a progress counter.
    Peers remember the newest record, and so notice when a node comes back with an older one.

    Args:
        engine: The node's store.
        commit: Makes batches of writes durable.
        now_ms: Monotonic milliseconds.
        rng: Generates the random part of each `Start` record's id.
    """

    def __init__(
        self, engine: Engine, commit: Commit, now_ms: Callable[[], int], rng: Random
    ) -> None:
        self._engine = engine
        self._commit = commit
        self._now_ms = now_ms
        self._rng = rng
        row = engine.get(Table.META, keyspace.STARTS)
        self._starts = _starts_decoder.decode(row) if row is not None else ()
        row = engine.get(Table.META, keyspace.OTHERS_STARTS)
        self._remembered = _others_decoder.decode(row) if row is not None else {}
        self._is_stored = True
        """Whether the latest known starts of the other nodes have been written to disk."""
        self.present: Start | None = None
        """This node's current start with its newest durable mark, as announced to other nodes."""
        self.reported: set[NodeId] = set()
        """Other nodes that said that their own data is an old copy."""
        self.reason = (engine.get(Table.META, keyspace.OLD_COPY) or b"").decode()
        """The error message if this node's data is an old copy; otherwise empty."""
        self.is_detected = asyncio.Event()
        """Set when another node has shown that this node's data is an old copy."""
        self.given_up = [node for node, start in self._remembered.items() if start == GIVEN_UP]
        """The nodes whose loss an operator has accepted."""
        self._marked_ms = now_ms()
        self._stored_ms = self._marked_ms
        self._own_batches = 0
        """Number of batches that this class wrote itself; they do not trigger another mark."""
        self._marked_batches = 0

    # -- this node -----------------------------------------------------------------------------

    async def check_start(
        self, topology: Topology, me: NodeId, hello: Hello, dialler: Dialler, *, restored: bool
    ) -> None:
        """Ask the peers whether this node's data directory is outdated, then record this startup.

        Args:
            topology: The newest topology in the data directory, which lists the peers.
            me: This node.
            hello: This node's handshake.
            dialler: Connects to the other nodes.
            restored: Whether the operator has chosen to accept the data even if it is outdated. The
                peers are then not asked.

        Raises:
            OldCopy: the data directory is outdated, for example restored from a disk snapshot.
        """
        addresses = [node.address for node in topology.nodes if node.id != me]
        if not addresses:
            return
        if not restored:
            await self._compare(addresses, hello, dialler)
        self._record_start(restored=restored)

    def _record_start(self, *, restored: bool = False) -> None:
        self._starts = next_starts(self._starts, self._rng.getrandbits(32), restored=restored)
        self.reason = ""
        batch = self._engine.batch()
        batch.put(Table.META, keyspace.STARTS, msgspec.msgpack.encode(self._starts))
        batch.delete(Table.META, keyspace.OLD_COPY)
        self._engine.write(batch)
        self._engine.sync()
        self.present = self._starts[-1]

    async def _compare(self, addresses: Iterable[str], hello: Hello, dialler: Dialler) -> None:
        answers = await asyncio.gather(
            *(greet(address, hello, dialler, HANDSHAKE_TIMEOUT_S) for address in addresses),
            return_exceptions=True,
        )
        for answer in answers:
            if not isinstance(answer, BaseException):
                self.check(answer)
        if not self.reason:
            return
        refusal = Refused(OLD_COPY, self.reason)
        await asyncio.gather(
            *(ask(address, hello, refusal, dialler, HANDSHAKE_TIMEOUT_S) for address in addresses),
            return_exceptions=True,
        )
        raise OldCopy(self.reason)

    def check(self, welcome: Welcome) -> bool:
        """Return False if this node's data directory is an old copy, such as a restored snapshot.

        ``welcome``, a peer's handshake reply, says how far this node had progressed when the peer
        last saw it. If the local data is older, the directory is marked on disk as an old copy, and
        later calls return False too.
        """
        if self.reason or welcome.remembered is None:
            return not self.reason
        if not is_old_copy(self._starts, welcome.remembered):
            return True
        reason = _GIVEN_UP if welcome.remembered == GIVEN_UP else _OLD_COPY
        self.reason = reason.format(peer=welcome.name)
        batch = self._engine.batch()
        batch.put(Table.META, keyspace.OLD_COPY, self.reason.encode())
        self._engine.write(batch)
        self._engine.sync()
        log.error("old copy of the data directory", remembered_by=welcome.name)
        self.is_detected.set()
        return False

    def tick(self) -> None:
        """Increment and store this node's progress counter, if an increment is due.

        Peers remember the counter. If this node later restarts with a lower value, its data
        directory is an old copy. The counter advances often during writes, and rarely while the
        node is idle.
        """
        now_ms = self._now_ms()
        if self.present is None:
            return
        if not self._is_stored and now_ms - self._stored_ms >= WRITING_INTERVAL_MS:
            self.store_remembered()
        writes = self._commit.batches - self._own_batches
        has_written = writes != self._marked_batches
        interval_ms = WRITING_INTERVAL_MS if has_written else IDLE_INTERVAL_MS
        if now_ms - self._marked_ms >= interval_ms:
            self._marked_ms = now_ms
            self._marked_batches = writes
            *before, newest = self._starts
            newest = msgspec.structs.replace(newest, marks=newest.marks + 1)
            self._starts = (*before, newest)
            self._store(keyspace.STARTS, self._starts, lambda: self._mark_is_durable(newest))

    def store_remembered(self) -> None:
        """Write to disk the newest `Start` record that this node knows for each peer.

        A `Start` record identifies one run of a node's process. Nothing is written if no record has
        changed since the last write.
        """
        if not self._is_stored:
            self._is_stored = True
            self._stored_ms = self._now_ms()
            self._store(keyspace.OTHERS_STARTS, self._remembered, lambda: None)

    def _mark_is_durable(self, start: Start) -> None:
        # without syncs, a power cut would make this disk look like an old copy
        if self._commit.syncs:
            self.present = start

    def _store(self, key: bytes, row: object, done: Callable[[], None]) -> None:
        batch = self._engine.batch()
        batch.put(Table.META, key, msgspec.msgpack.encode(row))
        self._own_batches += 1
        self._commit.write(batch, done)

    # -- other nodes -----------------------------------------------------------------------------

    def problems(self, name_of: Callable[[NodeId], str]) -> list[str]:
        """Return a message for each node that runs on an outdated data directory."""
        return [
            f"{name_of(node)} was started with an old copy of its data directory and takes no part"
            " in the cluster: its log says how to replace it"
            for node in sorted(self.reported)
        ]

    def remembered(self, node: NodeId) -> Start | None:
        """Return the latest known run of a peer's process (`Start`), or None if none is known."""
        return self._remembered.get(node)

    def remember(self, node: NodeId, start: Start | None) -> None:
        """Record a peer's progress, so that its restart with older data can be detected later.

        ``start`` is the progress that the peer has announced: the number of times its process has
        started, and a counter that grows while it runs. It is ignored unless it is newer than the
        recorded progress. The number of starts is compared first, then the counter.
        """
        known = self._remembered.get(node)
        if start is None or (known and (start.number, start.marks) <= (known.number, known.marks)):
            return
        self.reported.discard(node)
        self._remembered[node] = start
        self._is_stored = False
        if known is None or start.number != known.number:  # marks may wait for the next tick
            self.store_remembered()

    def give_up(self, nodes: Iterable[NodeId]) -> bool:
        """Record that an operator has declared these nodes permanently lost.

        They must never rejoin the cluster (rule 19 of `protocol.md`). Returns whether any is new.
        """
        new = sorted(set(nodes).difference(self.given_up))
        self.given_up = [*self.given_up, *new]
        for node in new:
            self.remember(node, GIVEN_UP)
        return bool(new)

    def adopt(self, members: Collection[NodeId]) -> None:
        """Update the detection of outdated data directories after a change of cluster membership.

        ``members`` has the ids of all current members. Nodes that have left are no longer tracked,
        unless an operator has declared them lost.
        """
        if self.present is None and len(members) > 1 and not self.reason:
            # Until now this node was alone, and needed no `Start` record. Its new peers remember
            # the record, so that this node can find out if it restarts with data that predates it.
            self._record_start()
        # Keep the nodes that an operator has declared lost, because they must never rejoin.
        kept = {
            node: start
            for node, start in self._remembered.items()
            if node in members or start == GIVEN_UP
        }
        self._is_stored = self._is_stored and len(kept) == len(self._remembered)
        self._remembered = kept
        self.reported.intersection_update(members)
