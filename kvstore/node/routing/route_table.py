"""The routing table as clients get it: the full table, or the changes since a version.

A client keeps the table of 16,384 slots, and asks again when an entry turns out to be wrong: after
every failover, and often while slots move. The full table has 22 bytes for each slot, 360 KB, but a
move changes only one slot. So each state of the table that was sent out has a version number, and
the node remembers for each slot the version in which it changed last. A client sends the version
that it has, and gets the slots that changed since. It gets the full table if its version is that of
another process (`source`), if a node has been removed since, or if most slots have changed.

Comparing every slot takes 20 ms, which blocks the node, and many clients ask while many slots move.
So `refresh` compares only the slots that peers have announced since the last refresh
(`Leaders.changed`), and at most once every `CACHE_MS`; clients can cope with old entries. No
announcement covers the slots that this node leads itself; `check_positions` checks their positions,
a few slots at a time. A new position alone counts as a change only once the old one may soon be
older than the slot's key log (rule 5 of `protocol.md`), not after each write.
"""

from typing import TYPE_CHECKING, Final

from kvstore.cluster.limits import KEY_LOG_ENTRIES_MAX
from kvstore.cluster.records import BALLOT_BYTES, VERSION_BYTES
from kvstore.node.routing.summaries import pack_slots
from kvstore.wire.protocol import RouteNode, Routes

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.replication.leaders import Leaders
    from kvstore.cluster.topology.document import Topology

CACHE_MS: Final = 250
"""Time for which the routing table is cached before it is refreshed."""

POSITION_CHECK_SLOTS: Final = 32
"""Number of slots that one call of `check_positions` checks.

With 20 calls a second, 4,096 slots take 6 s. A write that names a position older than the key log
is refused with a newer one, and the client retries. That costs it one round trip.
"""

UNKNOWN: Final = 0xFFFF

NO_VERSION: Final = bytes(VERSION_BYTES)

POSITION_ADVANCE: Final = KEY_LOG_ENTRIES_MAX // 4
"""Number of operations in a slot after which its new position counts as a table change."""

DIFFERENCES_MAX: Final = 64
"""Limit on the cached deltas of the current table. After a failover, clients all need the same."""

ABSENT: Final = ("dead", "stopped")
"""The gossip states in which a node serves no requests."""


class RouteTable:
    """Builds the versioned routing table that this node sends to clients.

    Args:
        me: This node's id.
        others: The slots that other nodes lead.
        led_of: Given slot numbers, returns those that this node leads, each with its encoded
            committed log position.
        source: The table's id, unique to this process. Versions are comparable only within one id.
    """

    def __init__(
        self,
        me: NodeId,
        others: Leaders,
        led_of: Callable[[Iterable[int]], Iterable[tuple[int, bytes]]],
        source: int,
    ) -> None:
        self._me = me
        self._others = others
        self._led_of = led_of
        self._source = source
        self._version = 0
        self._removed_at = 0
        """The latest table version in which a node was removed."""
        self._topology: Topology | None = None
        self._leaders: list[NodeId | None] = []
        self._positions = bytearray()
        """The positions as of the version in which each slot changed last."""
        self._changed_at: dict[int, int] = {}
        """Slot -> version of its last change, in the order of the versions."""
        self._advanced: set[int] = set()
        """Slots whose position has advanced far since the current version."""
        self._nodes: dict[NodeId, RouteNode] = {}
        self._node_changed_at: dict[NodeId, int] = {}
        self._usable: frozenset[NodeId] = frozenset()
        """The nodes that are not dead."""
        self._cached_full_table: Routes | None = None
        self._differences: dict[int, Routes] = {}
        self._refreshed_ms = 0
        self._check_from = 0
        self._batches = 0
        """Number of batches written when `check_positions` began its current pass."""

    def routes(self, source: int, since: int) -> Routes:
        """Return the routing table for a client: only the changes if possible, or else all of it.

        The result is as of the last `refresh`.

        Args:
            source: The id of the table that the client has cached. Versions of different tables
                cannot be compared, so a client with another id gets the whole table.
            since: The version that the client has cached; 0 for none.
        """
        known = source == self._source and self._removed_at <= since <= self._version
        if not known or not since:
            return self._full_table()
        found = self._differences.get(since)
        if found is None:
            found = self._difference(since)
            if len(self._differences) < DIFFERENCES_MAX:
                self._differences[since] = found
        return found

    def is_fresh(self, now_ms: int) -> bool:
        """Whether the table is recent enough to be sent without a `refresh`."""
        return self._topology is not None and now_ms - self._refreshed_ms < CACHE_MS

    def refresh(self, topology: Topology, states: dict[NodeId, str], now_ms: int) -> None:
        """Update the routing table from what the leaders of the slots have announced.

        Takes about a microsecond per changed slot.

        Args:
            topology: Lists the nodes.
            states: Each node's state according to gossip. A dead node is never listed as a leader.
            now_ms: Monotonic time.
        """
        self._refreshed_ms = now_ms
        nodes = {
            n.id: RouteNode(
                id=n.id,
                name=n.name,
                address=n.address,
                http_address=n.http_address,
                zone=n.zone,
                state=states.get(n.id, "alive"),
            )
            for n in topology.nodes
        }
        usable = frozenset(node for node in nodes if states.get(node) not in ABSENT)
        changed_slots = {*self._others.changed}
        self._others.changed.clear()
        changed_slots |= self._advanced
        self._advanced.clear()
        is_newer = self._topology is None or self._topology.epoch != topology.epoch
        if self._topology is None:
            self._leaders = [None] * topology.slot_count
            self._positions = bytearray(VERSION_BYTES * topology.slot_count)
            changed_slots = set(range(topology.slot_count))
        elif usable != self._usable:
            changed_slots |= self._slots_of(self._usable ^ usable)
        self._topology = topology
        self._usable = usable
        changed = self._update(sorted(changed_slots))
        if changed or nodes != self._nodes or is_newer:
            self._version += 1
            self._record(nodes, changed)
            self._cached_full_table = None
            self._differences.clear()

    def check_positions(self, batches: int) -> None:
        """Mark the slots whose log position in the routing table is stale, for `refresh` to update.

        A client takes a slot's log position from the routing table, and sends it with each write.
        The primary searches its log from there for an earlier attempt of that write (rule 5 of
        `protocol.md`). If the position is too old, the client needs an extra round trip.

        Each call examines the next `POSITION_CHECK_SLOTS` slots, and skips those that this node
        does not lead. A position is stale if the slot has since got a new ballot (leadership term),
        or has executed at least `POSITION_ADVANCE` operations.

        Args:
            batches: The number of write batches that this node has stored so far. A new pass over
                the slots begins only if this number has changed.
        """
        if not self._check_from:
            if batches == self._batches:
                return
            self._batches = batches
        count = len(self._leaders)
        part = range(self._check_from, min(self._check_from + POSITION_CHECK_SLOTS, count))
        for number, position in self._led_of(part):
            old = self._positions[number * VERSION_BYTES : (number + 1) * VERSION_BYTES]
            if position != old and _is_change(position, old):
                self._advanced.add(number)
        self._check_from = part.stop if part.stop < count else 0

    def _slots_of(self, nodes: frozenset[NodeId]) -> set[int]:
        """Return the slots whose routes must be checked because ``nodes`` went down or came back.

        These are the slots that one of ``nodes`` leads. If ``nodes`` includes this node, all slots
        are returned.
        """
        # The lookups below could miss the slots that this node leads. The announcements cover only
        # other nodes, and the routing table names no leader that counts as down.
        if self._me in nodes:
            return set(range(len(self._leaders)))
        led = {n for n, leader in self._others.announced.items() if leader in nodes}
        return led.union(n for n, leader in enumerate(self._leaders) if leader in nodes)

    def _update(self, slots: Sequence[int]) -> list[int]:
        """Refresh the table's leader and log position for ``slots``; return those that changed."""
        others = self._others
        usable = self._usable
        me = self._me
        leaders = self._leaders
        positions = self._positions
        count = len(leaders)
        led = dict(self._led_of(slots))
        changed = []
        for number in slots:
            if number >= count:
                continue  # clients do not use the system slot
            begin = number * VERSION_BYTES
            end = (number + 1) * VERSION_BYTES
            packed = led.get(number, b"")
            leader: NodeId | None = me
            if not packed:
                leader = others.announced.get(number)
                packed = others.positions.get(number, NO_VERSION)
            if leader not in usable:
                leader = None
            if leader != leaders[number] or _is_change(packed, positions[begin:end]):
                leaders[number] = leader
                positions[begin:end] = packed
                changed.append(number)
        return changed

    def _record(self, nodes: dict[NodeId, RouteNode], changed: list[int]) -> None:
        version = self._version
        for number in changed:
            self._changed_at.pop(number, None)
            self._changed_at[number] = version
        if self._nodes.keys() - nodes.keys():
            self._removed_at = version
        self._node_changed_at = {
            node: self._node_changed_at[node] if self._nodes.get(node) == listed else version
            for node, listed in nodes.items()
        }
        self._nodes = nodes

    def _full_table(self) -> Routes:
        """Return the full table. It is encoded once per version, which takes a millisecond."""
        if self._cached_full_table is None:
            index = {node: at for at, node in enumerate(self._nodes)}
            primaries = [UNKNOWN if node is None else index[node] for node in self._leaders]
            self._cached_full_table = self._encode(
                list(self._nodes.values()), primaries, bytes(self._positions)
            )
        return self._cached_full_table

    def _encode(
        self,
        nodes: list[RouteNode],
        primaries: list[int],
        positions: bytes,
        since: int = 0,
        slots: Sequence[int] = (),
    ) -> Routes:
        topology = self._topology
        assert topology is not None, "`refresh` comes first"
        return Routes(
            id=0,
            cluster_id=topology.cluster_id,
            cluster_name=topology.cluster_name,
            epoch=topology.epoch,
            slot_count=topology.slot_count,
            nodes=nodes,
            primaries=pack_slots(primaries),
            positions=positions,
            source=self._source,
            version=self._version,
            since=since,
            slots=pack_slots(slots),
            readable=None if since else (b"",),  # the port narrows this to the caller's rights
        )

    def _difference(self, since: int) -> Routes:
        """Return the changes since a version, or the full table if most slots have changed."""
        slots = []
        for number, version in reversed(self._changed_at.items()):
            if version <= since:
                break
            slots.append(number)
        if 2 * len(slots) > len(self._leaders):
            return self._full_table()
        slots.sort()
        leaders = [self._leaders[number] for number in slots]
        named = {node for node in leaders if node is not None}
        named.update(node for node, at in self._node_changed_at.items() if at > since)
        nodes = [self._nodes[node] for node in sorted(named)]
        index: dict[NodeId | None, int] = {node.id: at for at, node in enumerate(nodes)}
        positions = self._positions
        return self._encode(
            nodes,
            [index.get(leader, UNKNOWN) for leader in leaders],
            b"".join(positions[n * VERSION_BYTES : (n + 1) * VERSION_BYTES] for n in slots),
            since,
            slots,
        )


def _is_change(new: bytes, old: bytearray) -> bool:
    """Return whether a slot's log position has changed enough to update it in clients' tables.

    That is so if the ballot (leadership term) differs, or if the sequence number has advanced by at
    least `POSITION_ADVANCE`.
    """
    if new == old:
        return False
    advance = int.from_bytes(new[BALLOT_BYTES:], "big") - int.from_bytes(old[BALLOT_BYTES:], "big")
    return new[:BALLOT_BYTES] != old[:BALLOT_BYTES] or advance >= POSITION_ADVANCE
