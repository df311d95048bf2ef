"""Takes a backup snapshot: asks all nodes to hold and keep, merges their reports, and retries."""

import asyncio
from collections.abc import Mapping, Sequence
from itertools import count
from math import inf
from struct import unpack
from typing import Final, NamedTuple

from kvstore.client.exchange import Send
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.records import BALLOT_BYTES, VERSION_BYTES
from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.topology.document import Topology
from kvstore.common.units import counted
from kvstore.node.backup_times import BackupTimes
from kvstore.node.dependencies import Dependencies
from kvstore.node.roster import Roster
from kvstore.node.snapshots.participant import (
    DRAIN_S,
    DRAIN_WAIT_S,
    HOLD_MS,
    HOLD_MS_MAX,
    SnapshotParticipant,
    hold_limit_ms,
)
from kvstore.wire.protocol import (
    DrainTransactions,
    EndSnapshot,
    HoldWrites,
    KeepSnapshot,
    Kept,
    NoSnapshot,
    RenewSnapshot,
    Snapshot,
    SnapshotQuery,
    SnapshotReply,
    TakeSnapshot,
)

HOLD_ROUND_TRIPS: Final = 4
"""The limit of a hold in round trips, so that an answer may take twice as long as measured."""

REQUEST_TIMEOUT_S: Final = 2.0
ATTEMPT_PAUSE_S: Final = 0.2
ATTEMPT_PAUSE_FACTOR: Final = 4
"""The pause after a failed attempt, as a multiple of its duration, so that writes mostly go on."""

COORDINATE_TIMEOUT_S: Final = 60.0
"""Time for which a coordinator retries taking a snapshot."""

UNCONFIRMED_S: Final = 20.0
"""Time for which a coordinator refuses snapshots whose primaries no quorum confirms.

Meanwhile the backup asks other nodes, which may reach the successors of these primaries. Afterwards
the other members are assumed to be dead.
"""


class _MergedReports(NamedTuple):
    """The reports of all nodes on their parts of a backup snapshot, merged into one.

    Attributes:
        positions: Each slot's log position in the snapshot, as one byte string: `VERSION_BYTES`
            bytes per slot, in slot order.
        holders: For each slot, the nodes that have its data at that position, as indexes into
            `Snapshot.nodes`.
    """

    positions: bytes
    holders: list[list[int]]
    unconfirmed: set[int]
    """The slots whose primary no quorum confirms."""
    unfinished: set[int]
    """The slots that may lack their writes of a transaction which another slot has decided."""
    state_ids: Mapping[int, int] = {}
    """The state id that each slot's primary has reported, if any."""

    @property
    def missing(self) -> set[int]:
        """The slots that the snapshot lacks, because their current primary did not report."""
        return {slot for slot, nodes in enumerate(self.holders) if not nodes}

    @property
    def needs_drain(self) -> bool:
        """Whether to wait again for cross-slot transactions to finish, and retake this snapshot.

        That wait is called a drain. Without it, the snapshot might contain only some of a
        transaction's writes (rule 30 of `protocol.md`).
        """
        # A missing slot, or a primary that no quorum has confirmed, could block a transaction for
        # ever. The nodes do not report which slot coordinates a transaction, so any such slot may.
        return bool(self.unfinished) and not (self.missing or self.unconfirmed)


class _Attempt(NamedTuple):
    """The result of one hold."""

    snapshot: int
    kept: Mapping[str, Kept | NoSnapshot]
    """Each node's report on its part of the snapshot, by address."""
    found: _MergedReports | str
    """The merged reports, or why there is no snapshot."""

    @property
    def needs_more_nodes(self) -> bool:
        """Whether the nodes that took part were too few to confirm a primary for each slot."""
        if isinstance(self.found, str):
            return not self.kept
        return bool(self.found.missing or self.found.unconfirmed)


class SnapshotCoordinator:
    """Takes cluster-wide snapshots for the backup clients that ask this node.

    Args:
        deps: The node's shared services, such as its clock.
        table: The replication core: the state machine of this node's slots.
        times: Records when backups were taken.
        participant: This node's own part.
    """

    def __init__(
        self,
        deps: Dependencies,
        table: SlotTable,
        roster: Roster,
        times: BackupTimes,
        participant: SnapshotParticipant,
    ) -> None:
        self._table = table
        self._roster = roster
        self._times = times
        self._participant = participant
        self._unix_ms = deps.clock.unix_ms
        self._rng = deps.rng
        self._loop = asyncio.get_running_loop()
        self._transport = StreamTransport(
            connect_timeout=REQUEST_TIMEOUT_S,
            now=self._loop.time,
            dial=deps.dialler.connect,
            cluster_id=roster.topology.cluster_id,
        )
        self._ids = count(1)
        self._first_refusal = -inf
        self._last_refusal = -inf
        """When the current series of refusals for unconfirmed primaries began and last occurred."""

    async def close(self) -> None:
        """Close the connections to the other nodes."""
        await self._transport.close()

    async def take_snapshot(self, take: TakeSnapshot) -> Snapshot | NoSnapshot:
        """Coordinate a consistent snapshot on all nodes, retrying until `COORDINATE_TIMEOUT_S`."""
        until = self._loop.time() + COORDINATE_TIMEOUT_S
        why = "there is no cluster yet"
        while self._loop.time() < until:
            topology = self._roster.topology
            round_trips_ms = await self._measure([node.address for node in topology.nodes])
            begun = self._loop.time()
            snapshot, kept, found = await self._attempt_nearby_first(round_trips_ms)
            attempt_s = self._loop.time() - begun
            if isinstance(found, str):
                why = found
            elif found.missing and not take.partial:
                missing = len(found.missing)
                total = counted(topology.slot_count, "slot")
                verb = "has" if missing == 1 else "have"
                why = f"{missing:,} of {total} {verb} no leader that answers"
            elif found.needs_drain:
                why = f"transactions are not finished in {counted(len(found.unfinished), 'slot')}"
            elif found.unconfirmed and not found.missing and (why := self._refusal(found, take)):
                await self._ask([*round_trips_ms], EndSnapshot(snapshot), REQUEST_TIMEOUT_S)
                return NoSnapshot(why)
            else:
                taken = self._snapshot(snapshot, topology, kept, found)
                self._times.begun_ms = taken.taken_ms
                return taken
            await self._ask([*round_trips_ms], EndSnapshot(snapshot), REQUEST_TIMEOUT_S)
            jitter_s = ATTEMPT_PAUSE_S * self._rng.uniform(0.5, 1.5)
            await asyncio.sleep(min(ATTEMPT_PAUSE_FACTOR * attempt_s, DRAIN_S) + jitter_s)
        return NoSnapshot(why)

    async def take_point(self) -> Snapshot | NoSnapshot:
        """Make one attempt at a complete snapshot with key logs, for a continuous backup.

        Each attempt delays writes, and such a backup never ends. So the backup paces the attempts.
        """
        topology = self._roster.topology
        round_trips_ms = await self._measure([node.address for node in topology.nodes])
        snapshot, kept, found = await self._attempt_nearby_first(round_trips_ms, with_logs=True)
        if isinstance(found, str):
            why = found
        elif doubtful := found.missing | found.unconfirmed:
            slots_have = counted(len(doubtful), "slot has", "slots have")
            why = f"{slots_have} no leader and quorum that answer in time"
        elif found.unfinished:  # R30
            why = f"transactions are not finished in {counted(len(found.unfinished), 'slot')}"
        else:
            return self._snapshot(snapshot, topology, kept, found)
        await self._ask([*round_trips_ms], EndSnapshot(snapshot), REQUEST_TIMEOUT_S)
        return NoSnapshot(why)

    async def _measure(self, addresses: Sequence[str]) -> dict[str, float]:
        """Return the round trip in milliseconds to each of these nodes that answers.

        This also opens the connections, so that the hold does not have to wait for them.
        """

        async def round_trip_ms(address: str) -> float:
            shortest_ms = inf
            for _ in range(2):  # the first request may have to connect
                begun = self._loop.time()
                if not await self._ask([address], RenewSnapshot(0), REQUEST_TIMEOUT_S):
                    return inf
                shortest_ms = min(shortest_ms, 1_000 * (self._loop.time() - begun))
            return shortest_ms

        measured = await asyncio.gather(*map(round_trip_ms, addresses))
        return {address: ms for address, ms in zip(addresses, measured, strict=True) if ms < inf}

    async def _attempt_nearby_first(
        self, round_trips_ms: Mapping[str, float], *, with_logs: bool = False
    ) -> _Attempt:
        """Try a snapshot of the nearby nodes, and include the distant ones only if necessary."""
        nearby = [address for address, ms in round_trips_ms.items() if ms <= HOLD_MS / 2]
        usable = {address: ms for address, ms in round_trips_ms.items() if ms <= HOLD_MS_MAX / 2}
        limit_ms = hold_limit_ms(HOLD_ROUND_TRIPS * max(usable.values(), default=0))
        short = await self._attempt(nearby, HOLD_MS, with_logs=with_logs)
        if limit_ms == HOLD_MS or not short.needs_more_nodes:
            return short
        late = [address for address in nearby if address not in short.kept]
        await self._ask(late, EndSnapshot(short.snapshot), REQUEST_TIMEOUT_S)  # ends their holds
        long = await self._attempt([*usable], limit_ms, with_logs=with_logs)
        # If the second attempt has failed, the first may still give a partial snapshot.
        chosen, unused = (short, long) if isinstance(long.found, str) else (long, short)
        await self._ask([*usable], EndSnapshot(unused.snapshot), REQUEST_TIMEOUT_S)
        return chosen

    async def _attempt(
        self, addresses: Sequence[str], limit_ms: int, *, with_logs: bool
    ) -> _Attempt:
        """Let these nodes hold their writes once, and keep a snapshot. The caller must end it."""
        snapshot = self._rng.getrandbits(63)
        drain_s = 2 * DRAIN_WAIT_S + self._table.transactions.allowance_ms() / 1_000
        await self._ask(addresses, DrainTransactions(snapshot), drain_s)
        hold = HoldWrites(snapshot, limit_ms=limit_ms)
        held = await self._ask(addresses, hold, limit_ms / 2_000)
        kept = await self._ask([*held], KeepSnapshot(snapshot, with_logs), REQUEST_TIMEOUT_S)
        return _Attempt(
            snapshot, kept, _merge_reports(held | kept, self._roster.topology.slot_count)
        )

    def _snapshot(
        self,
        snapshot: int,
        topology: Topology,
        kept: Mapping[str, Kept | NoSnapshot],
        found: _MergedReports,
    ) -> Snapshot:
        """Build the `Snapshot` reply for a backup client.

        ``snapshot`` is the snapshot's id. ``kept`` has each node's report on its part of the
        snapshot, and ``found`` is the result of merging these reports.
        """
        return Snapshot(
            snapshot=snapshot,
            taken_ms=self._unix_ms(),
            cluster_id=topology.cluster_id,
            cluster_name=topology.cluster_name,
            nodes=[*kept],
            positions=found.positions,
            holders=found.holders,
            held_ms=max(one.held_ms for one in kept.values() if isinstance(one, Kept)),
            may_split_transactions=bool(found.missing or found.unconfirmed),
            state_ids=dict(found.state_ids),
            is_confirmed=not found.unconfirmed,
        )

    def _refusal(self, found: _MergedReports, take: TakeSnapshot) -> str:
        """Return why to refuse a backup snapshot that may lack recent writes, or "" to accept it.

        Args:
            found: The nodes' reports on the snapshot. They cover all slots, but for some slots too
                few replicas answered to rule out a newer primary.
            take: The backup client's request.
        """
        slots = len(found.unconfirmed)
        leaders = "leader" if slots == 1 else "leaders"
        cause = f"too few nodes answer to confirm the {leaders} of {counted(slots, 'slot')}"
        # A stale slot may lack its part of a cross-slot transaction. The backup client must accept
        # partial backups.
        if not take.partial:  # R30
            return f"{cause}, so the backup could hold a part of a transaction"
        if not self._refuses_unconfirmed():
            return ""
        return (
            f"{cause}. If that lasts for {UNCONFIRMED_S:g} s, their copies are used anyway, and"
            " the backup lacks any writes that the other nodes have accepted since. It may then"
            " hold a part of a transaction"
        )

    def _refuses_unconfirmed(self) -> bool:
        """Return whether to refuse, for now, a snapshot that might lack recent writes.

        Call this when too few replicas have answered to prove that each primary is still current. A
        backup that keeps retrying is refused for `UNCONFIRMED_S` seconds, so that it can try other
        nodes. Then the silent replicas are presumed dead, and the snapshot is accepted.
        """
        now = self._loop.time()
        # If there was no recent refusal, treat this as a new backup, which waits the full time.
        if now - self._last_refusal > UNCONFIRMED_S:
            self._first_refusal = now
        if now - self._first_refusal >= UNCONFIRMED_S:
            self._last_refusal = -inf  # the next backup is warned again
            return False
        self._last_refusal = now
        return True

    async def _ask(
        self,
        addresses: Sequence[str],
        ask: DrainTransactions | HoldWrites | KeepSnapshot | RenewSnapshot | EndSnapshot,
        timeout_s: float,
    ) -> dict[str, Kept | NoSnapshot]:
        """Send a request to these nodes; return the answers that arrive in time, by address."""
        replies: Sequence[object]
        if [node.id for node in self._roster.topology.nodes] == [self._table.reads.ctx.me]:
            # The only node may be an embedded store, which has no address to connect to.
            replies = [await self._participant.answer(SnapshotQuery(0, ask)) for _ in addresses]
        else:
            sends = [Send(address, SnapshotQuery(next(self._ids), ask)) for address in addresses]
            replies = await self._transport.exchange(sends, self._loop.time() + timeout_s)
        return {
            address: reply.answer
            for address, reply in zip(addresses, replies, strict=True)
            if isinstance(reply, SnapshotReply) and isinstance(reply.answer, Kept | NoSnapshot)
        }


def _is_deposed(position: bytes, copies: Mapping[int, bytes]) -> bool:
    """Return whether a slot's primary, whose log is at ``position``, has been replaced.

    ``copies`` has the log positions of the slot's replicas. A position begins with a ballot
    (leadership term), and a higher ballot proves that there is a newer primary.
    """
    return any(other[:BALLOT_BYTES] > position[:BALLOT_BYTES] for other in copies.values())


def _merge_reports(kept: Mapping[str, Kept | NoSnapshot], slot_count: int) -> _MergedReports | str:
    """Combine the nodes' snapshot reports into one result, or return why there is no snapshot.

    The result has, for each slot, the primary's log position and the nodes whose copies are at that
    position. A slot whose current primary did not report has no such nodes.
    """
    if not kept:
        return "no node answered in time"
    copies: list[dict[int, bytes]] = [{} for _ in range(slot_count)]
    primaries: dict[int, tuple[bytes, int, int]] = {}
    unfinished: set[int] = set()
    for place, answer in enumerate(kept.values()):
        if isinstance(answer, NoSnapshot):
            return answer.why or "a node did not answer in time"
        unfinished.update(unpack(f">{len(answer.unfinished) // 2}H", answer.unfinished))
        slots = unpack(f">{len(answer.leads)}H", answer.slots)
        ends = range(VERSION_BYTES, len(answer.positions) + 1, VERSION_BYTES)
        # `leads` has one byte per slot: 0 if the node does not lead the slot, otherwise the number
        # of copies needed to confirm it as primary (`_copies_needed`).
        reports = zip(slots, ends, answer.leads, answer.state_ids, strict=True)
        for slot, end, needed, state_id in reports:
            position = answer.positions[end - VERSION_BYTES : end]
            copies[slot][place] = position
            if needed and (slot not in primaries or position > primaries[slot][0]):
                primaries[slot] = position, needed, state_id
    positions = [bytes(VERSION_BYTES)] * slot_count
    holders: list[list[int]] = [[] for _ in range(slot_count)]
    unconfirmed: set[int] = set()
    state_ids: dict[int, int] = {}
    for slot, (position, needed, state_id) in primaries.items():
        if _is_deposed(position, copies[slot]):  # R6
            continue
        positions[slot] = position
        state_ids[slot] = state_id
        # The primary has every acknowledged write, unless a newer primary has replaced it. So
        # another replica is used only if it is at the primary's position.
        holders[slot] = [place for place, other in copies[slot].items() if other == position]
        # A newer primary serves only after a quorum has entered its ballot. So if a quorum is still
        # in the reporting primary's ballot, that primary is confirmed as current.
        ballot = position[:BALLOT_BYTES]
        if sum(other.startswith(ballot) for other in copies[slot].values()) < needed:
            unconfirmed.add(slot)
    return _MergedReports(b"".join(positions), holders, unconfirmed, unfinished, state_ids)
