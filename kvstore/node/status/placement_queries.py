"""What operators ask a node: its topology, moves, quorums, and plans for changes."""

from collections import Counter
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from itertools import count
from typing import Final, NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import NODE_ID_BITS
from kvstore.cluster.placement.plan import plan
from kvstore.cluster.replication.losses import awaited_nodes
from kvstore.cluster.replication.reconfigure import next_config
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.slow_nodes import Standing
from kvstore.cluster.scheduling.moves import Move
from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.topology.changes import Join, TopologyChange, apply_change
from kvstore.cluster.topology.document import Node, Topology
from kvstore.cluster.topology.machines import machine_named
from kvstore.cluster.topology.owners import is_spread_by_machine, owners_of
from kvstore.cluster.topology.system_slot import voters
from kvstore.common.setting_values import join_address
from kvstore.errors import Unavailable
from kvstore.node.dependencies import Dependencies
from kvstore.node.membership.membership import Membership
from kvstore.node.neighbours import Neighbours
from kvstore.node.roster import Roster
from kvstore.node.status.census import take_census
from kvstore.node.status.lag import Lag
from kvstore.node.status.move_pace import MovedSoFar, MovePace
from kvstore.node.status.placement_records import (
    ConfigStatus,
    LossStatus,
    MovesStatus,
    MoveStatus,
    Newcomer,
    PlannedChange,
    PlanStatus,
    QuorumsStatus,
    ShareStatus,
    TopologyNode,
    TopologyStatus,
)
from kvstore.node.status.slot_size import mean_slot_bytes
from kvstore.node.status.slow_nodes import slow_nodes

MOVES_SHOWN_MAX: Final = 100

UNIT_MS_ASSUMED: Final = 2.5
"""Assumed duration of one step of a move, until a step has been measured. It comes from three nodes
on two cores that copied slots to a fourth node at full speed."""

SLOT_SIZE_AGE_MS_MAX: Final = 30_000
"""How long reports on moves reuse an estimate of the slots' size."""


class SlotGroup(NamedTuple):
    """A grouping key: slots with equal values are reported together in one `ConfigStatus`.

    Attributes:
        config: The nodes that replicate the slots.
        is_wanted: Whether the slots are already on the nodes that the topology assigns them to.
        behind: The nodes whose replicas of the slots are lagging.
    """

    config: SlotConfig
    is_wanted: bool = True
    behind: tuple[NodeId, ...] = ()


class PlacementQueries:
    """Handles operators' requests on one node: topology, slot moves, quorums and plans.

    The response types are in `status.placement_records`.
    """

    def __init__(
        self,
        *,
        deps: Dependencies,
        roster: Roster,
        table: SlotTable,
        membership: Membership,
        neighbours: Neighbours,
    ) -> None:
        self._me = roster.me
        self._roster = roster
        self._membership = membership
        self._neighbours = neighbours
        self._now_ms = deps.clock.now_ms
        self._offload = deps.offload
        self._table = table
        self._pace = MovePace()
        self._lag = Lag(table.slots, deps.clock.now_ms)
        self._deps = deps
        self._slot_bytes = 0.0
        self._slot_bytes_until_ms = 0

    def tick(self) -> None:
        """Sample the progress of slot moves and of replication; called by the node's timer."""
        self._lag.tick()
        self._pace.record(self._progress(), moving=self._table.moves.pending > 0)

    def _progress(self) -> MovedSoFar:
        moves = self._table.moves
        return MovedSoFar(self._now_ms(), moves.throttle.spent_total, moves.done_total)

    async def change(self, change: TopologyChange, timeout_ms: int) -> TopologyStatus:
        """Change the topology; returns the topology that contains the change.

        Raises:
            TopologyError, Unavailable, OutcomeUnknown: see `membership.changes.TopologyChanges`.
        """
        return _status(await self._membership.change_checked(change, timeout_ms))

    def topology(self) -> TopologyStatus:
        """Return the newest topology that this node knows, in the format shown to operators."""
        return _status(self._roster.topology)

    async def moves(self) -> MovesStatus:
        """Return the status of the slot moves in progress."""
        topology = self._own_topology()
        core = self._table.moves
        moves = core.list_pending(MOVES_SHOWN_MAX)
        copies = core.copies_pending
        if copies and self._now_ms() >= self._slot_bytes_until_ms:
            await self._measure_slots()
        begun = sum(move.copied_bytes for move in moves)
        bytes_left = max(int(copies * self._slot_bytes) - begun, 0)
        sent_bytes_per_s, seconds_left = self._pace.estimate(
            self._progress(), bytes_left, core.pending
        )
        slow = slow_nodes(self._table, self._roster, self._neighbours, self._now_ms())
        return MovesStatus(
            node=self._roster.name_of(self._me),
            epoch=topology.epoch,
            paused=core.paused,
            copy_bytes_per_s=core.throttle.bytes_per_s or 0,
            slots=core.pending,
            copies=copies,
            copies_bytes=bytes_left,
            copied_bytes_total=core.throttle.spent_total,
            done_total=core.done_total,
            moves=[self._move(move) for move in moves],
            placed=self._membership.is_surveyed(),
            sent_bytes_per_s=sent_bytes_per_s,
            seconds_left=None if core.paused else seconds_left,
            slow_nodes=[node.name for node in slow],
        )

    def quorums(self) -> QuorumsStatus:
        """Report which nodes replicate this node's slots, and how many failures the slots survive.

        For the slots whose primary is this node, the report lists the node and zone failures that
        would leave them without a quorum.
        """
        topology = self._own_topology()
        table = self._table
        led: Counter[SlotGroup] = Counter()
        unled: Counter[SlotGroup] = Counter()
        leaders = table.leaders_of(range(topology.system_slot + 1))
        behind = self._lag.behind()
        # Thousands of slots have few different configs and owners, so group them and compare once.
        by_owners: Counter[tuple[SlotConfig, tuple[NodeId, ...], tuple[NodeId, ...]]] = Counter()
        for slot, leader, owners in zip(table.slots, leaders, table.moves.wanted, strict=True):
            if slot is not None and leader == self._me:
                by_owners[slot.config, owners, behind.get(slot.number, ())] += 1
            elif slot is not None and leader is None and slot.holds_state:
                unled[SlotGroup(slot.config)] += 1
        for (config, owners, nodes), slots in by_owners.items():
            led[SlotGroup(config, next_config(config, owners) is None, nodes)] += slots
        return QuorumsStatus(
            node=self._roster.name_of(self._me),
            epoch=topology.epoch,
            led=led.total(),
            total=len(leaders),
            configs=self._configs(led),
            unled=leaders.count(None),
            unled_configs=self._configs(unled),
            losses=self._losses(topology, led),
            full=self._me in table.disks.full,
            catching_up=self._catching_up(behind),
        )

    def _catching_up(self, behind: Mapping[int, tuple[NodeId, ...]]) -> dict[str, int]:
        """Count, by node name, the slots in which that node's replica is behind.

        Dead nodes and nodes with a full disk are left out, because other reports name them.
        """
        table = self._table
        usable = table.reachable - table.disks.full
        counts: Counter[NodeId] = Counter()
        for number, nodes in behind.items():
            slot = table.slots[number]
            if slot is not None and not self._lag.has_new_primary(slot):
                counts.update(usable.intersection(nodes))
        return {self._roster.name_of(node): slots for node, slots in counts.items()}

    def _losses(self, topology: Topology, led: Counter[SlotGroup]) -> list[LossStatus]:
        """For each possible failure, count the slots in ``led`` that would become unavailable.

        The failures considered are one node, two nodes, one zone and two zones. ``led`` has the
        number of slots that this node leads, for each group of slots with the same replicas.
        """
        known = self._neighbours.gossip_members()
        up = {node.id for node in topology.nodes if not known[node.id].state.is_down}
        up -= self._table.disks.full
        census = take_census(self._configs(led), up, {})
        names = {node.id: node.name for node in topology.nodes}
        zones = {node.id: node.zone for node in topology.nodes if node.zone}
        return [
            LossStatus(f"{kind}s" if len(failed) > 1 else kind, list(failed), slots)
            for kind, group_of in (("zone", zones), ("node", names))
            for failed, slots in census.losses(group_of).most_common()
        ]

    async def plan(self, change: PlannedChange, slot_bytes: float | None = None) -> PlanStatus:
        """Compute which slots a topology change would move between nodes, without applying it.

        Args:
            change: The topology change to plan, such as adding or removing a node.
            slot_bytes: The mean size of a slot in bytes. By default, it is measured from the slots
                on this node.

        Raises:
            TopologyError: the change would be refused.
        """
        topology = self._own_topology()
        wanted = (
            Join(_placeholder_node(change, topology)) if isinstance(change, Newcomer) else change
        )
        changed = await self._offload(apply_change, topology, wanted)
        if isinstance(change, Newcomer):
            changed = await self._membership.growth.planned(topology, changed)
        found = plan(owners_of(topology), owners_of(changed))
        if slot_bytes is None:
            slot_bytes = await self._measure_slots()
        unit_ms = self._table.moves.waves.unit_ms or UNIT_MS_ASSUMED
        names = {node.id: node.name for node in (*changed.nodes, *topology.nodes)}
        return PlanStatus(
            reason=_reason(topology, changed),
            slots=found.slots,
            copies=found.copies,
            copies_bytes=int(found.copies * slot_bytes),
            seconds=found.seconds(slot_bytes, topology.copy_bytes_per_s, unit_ms),
            nodes=[
                ShareStatus(
                    node=names[share.node],
                    held_before=share.held_before,
                    held_after=share.held_after,
                    led_before=share.led_before,
                    led_after=share.led_after,
                    receives=share.receives,
                    sends=share.sends,
                )
                for share in found.shares
            ],
        )

    async def _measure_slots(self) -> float:
        slots = self._table.slots[: self._own_topology().slot_count]
        self._slot_bytes = await mean_slot_bytes(slots, self._deps.store, self._deps.engine)
        self._slot_bytes_until_ms = self._now_ms() + SLOT_SIZE_AGE_MS_MAX
        return self._slot_bytes

    def _own_topology(self) -> Topology:
        """Return the topology; raises `Unavailable` if it does not list this node any more."""
        if (not_serving := self._roster.not_serving()) is not None:
            raise Unavailable(not_serving.detail)
        return self._roster.topology

    def _names(self, nodes: Iterable[NodeId]) -> list[str]:
        return list(map(self._roster.name_of, nodes))

    def _move(self, move: Move) -> MoveStatus:
        table = self._table
        slot = table.slots[move.slot]
        assert slot is not None, "this node leads it"
        waits_for = awaited_nodes(slot.config, move.wanted, table.reachable, table.disks.full)
        slow_learners = table.slow_nodes.having(Standing.SLOW).intersection(move.learners)
        return MoveStatus(
            slot=move.slot,
            stage=move.stage.name.lower(),
            members=self._names(move.members),
            learners=self._names(move.learners),
            wanted=self._names(move.wanted),
            urgent=move.urgent,
            copied_bytes=move.copied_bytes,
            copied_records=move.copied_records,
            waits_for=self._names(sorted(slow_learners.union(waits_for))),
        )

    @staticmethod
    def _configs(counts: Counter[SlotGroup]) -> list[ConfigStatus]:
        return [
            ConfigStatus(
                [list(members) for members in group.config.sets],
                list(group.config.learners),
                slots,
                group.is_wanted,
                list(group.behind),
            )
            for group, slots in counts.items()
        ]


def _placeholder_node(newcomer: Newcomer, topology: Topology) -> Node:
    """Build a placeholder `Node` for a node that has not joined yet, to plan its join.

    The placeholder's id is derived from its name. The id that the node gets when it really joins
    would give almost the same plan.
    """
    digest = blake2b(newcomer.name.encode(), digest_size=NODE_ID_BITS // 8).digest()
    machines = {node.machine for node in topology.nodes} - {""}  # "" is an embedded store
    machine = machine_named(newcomer.machine)
    if not machine:  # RFC 2606: the name "invalid" is never assigned
        machine = machines.pop() if len(machines) == 1 else "plan.invalid"
    taken = {address for node in topology.nodes for address in (node.address, node.http_address)}
    addresses = (join_address(machine, port) for port in count(1))
    free = (address for address in addresses if address not in taken)
    return Node(
        id=int.from_bytes(digest, "big"),
        name=newcomer.name,
        address=next(free),
        http_address=next(free),
        zone=newcomer.zone,
        weight=newcomer.weight,
    )


def _reason(before: Topology, after: Topology) -> str:
    """Describe for an operator the differences between two topologies that make slots move."""
    former = {node.id: node for node in before.nodes}
    reasons = []
    for node in after.nodes:
        old = former.pop(node.id, None)
        if old is None:
            reasons.append(f"{node.name} joins")
        elif old.state != node.state:
            reasons.append(f"{node.name} is {node.state}")
        elif old.weight != node.weight:
            reasons.append(f"{node.name} has weight {node.weight:g} instead of {old.weight:g}")
        elif old.zone != node.zone:
            reasons.append(f"{node.name} is in zone {node.zone!r} instead of {old.zone!r}")
    reasons += [f"{node.name} is removed" for node in former.values()]
    if before.primary_zone != after.primary_zone:
        where = f"zone {after.primary_zone!r}" if after.primary_zone else "all zones"
        reasons.append(f"primaries are in {where}")
    if not is_spread_by_machine(before) and is_spread_by_machine(after):
        reasons.append("copies go to different machines")
    if before.replicas != after.replicas:
        reasons.append(f"copies of each key: {after.replicas} instead of {before.replicas}")
    return "; ".join(reasons) or "nothing moves: the owners of all slots stay as they are"


def _status(topology: Topology) -> TopologyStatus:
    names = {node.id: node.name for node in topology.nodes}
    return TopologyStatus(
        cluster=topology.cluster_name,
        cluster_id=topology.cluster_id,
        epoch=topology.epoch,
        slot_count=topology.slot_count,
        replicas=topology.replicas,
        paused=topology.paused,
        copy_bytes_per_s=topology.copy_bytes_per_s,
        away_after_s=topology.away_after_s,
        voters=[names[node] for node in voters(topology)],
        nodes=[
            TopologyNode(
                id=node.id,
                name=node.name,
                address=node.address,
                http_address=node.http_address,
                zone=node.zone,
                weight=node.weight,
                state=node.state,
                joined=node.joined,
            )
            for node in topology.nodes
        ],
        primary_zone=topology.primary_zone,
    )
