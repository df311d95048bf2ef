"""The state of the whole cluster in one report, made from the reports of its nodes.

The page, the command line, the metrics and `/v1/cluster` all show this report, so they cannot
disagree. Each fact comes from the node that knows it best:

- A node that answers is alive, whatever others believe. So is one that only the asked node cannot
  reach. Of a node that is silent, the state that most of the others report counts.
- A slot can be used if some node reports that it leads the slot with a quorum. So the slots of all
  nodes and those without a leader always add up to all slots.
- The members of a slot that nobody serves come from a node that has a copy, or else from the
  topology. The slot is stopped unless a quorum of them is up and connected. It is also stopped if
  it has had no primary for some seconds, as while a member that it needs is catching up.

`diagnosis.find_problems` then says what is wrong, why, and what to do.
"""

from collections import Counter, defaultdict
from typing import TYPE_CHECKING, Any

import msgspec

from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.topology.machines import machine_of
from kvstore.cluster.topology.owners import is_spread_by_machine, owners_of
from kvstore.node.status.census import can_be_served, connected_nodes, take_census
from kvstore.node.status.held_slots import numbers_in
from kvstore.node.status.placement_records import ConfigStatus, MovesReport, total_moves
from kvstore.node.status.status_records import BackupPoint, MemberStatus, NodeStatus, name_order

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.topology.document import Topology
    from kvstore.node.status.census import Census
    from kvstore.node.status.held_slots import MemberSets, WaitingSlots
    from kvstore.node.status.node_report import NodeReport

SILENT = "silent"
"""The state of a node that does not answer, although the others still believe it alive."""


class Diagnosis(msgspec.Struct, frozen=True):
    """A problem of the cluster, or a piece of advice, as text for an operator.

    ``level`` is "problem" if availability or safety is reduced now, "warning" if one more failure
    would reduce them, and "advice" for an entry of `ClusterReport.advice`. ``nodes`` has the names
    of the affected nodes. ``since_ms`` is how long the problem has lasted, if that is known.

    If the remedy is a list, ``steps`` has its sentences, and ``remedy`` has them on one line.
    """

    kind: str
    level: str
    cause: str
    effect: str = ""
    remedy: str = ""
    nodes: list[str] = []
    since_ms: int | None = None
    steps: list[str] = []

    @property
    def statement(self) -> str:
        """The cause of the problem and its effect."""
        return f"{self.cause}. {self.effect}" if self.effect else self.cause

    @property
    def text(self) -> str:
        """This diagnosis as one line of text: the cause of the problem, its effect and remedy."""
        if self.steps:
            return f"{self.statement}. {self.remedy}"
        return f"{self.statement}: {self.remedy}" if self.remedy else self.statement


class NodeRow(MemberStatus, frozen=True, kw_only=True):
    """One node's entry in a `ClusterReport`.

    ``figures`` is the status that the node itself reported, or None if it did not answer.
    ``stops_slots`` counts the slots that would become unavailable if the node failed now, or is
    None if that is unknown. ``must_stay`` says why the node must not be stopped now. It is empty if
    stopping the node is safe, and None until the report is diagnosed.
    """

    figures: NodeStatus | None = None
    stops_slots: int | None = None
    must_stay: str | None = None
    unlinked: list[str] = msgspec.field(default_factory=list)
    clock_offset_ms: int | None = None
    """The node's clock minus that of the node that made the report."""
    slots_behind: int = 0
    """Slots whose copies on this node have not caught up with their primaries."""
    placed_epoch: int | None = None
    """As in `NodeReport`."""


class MachineRow(msgspec.Struct, frozen=True):
    """One machine's entry in a `ClusterReport`.

    Attributes:
        nodes: The names of the nodes that run on the machine.
        stops_slots: The number of slots that would become unavailable if the machine failed now;
            None if unknown.
        must_stay: Why the machine must not be stopped now. Empty if stopping it is safe; None if
            unknown.
    """

    name: str
    nodes: list[str]
    stops_slots: int | None = None
    must_stay: str | None = None


class DamagedSlot(msgspec.Struct, frozen=True):
    """A slot, and the nodes whose copies of it are damaged."""

    slot: int
    nodes: list[str]


class StoppedSlots(msgspec.Struct, frozen=True):
    """A group of unavailable slots that are replicated on the same nodes.

    Attributes:
        sets: The names of those nodes: one set, or the old and the new set while the slots move to
            other nodes. The slots are available again once a majority of each set is back.
        slots: How many slots the group has.
    """

    sets: list[list[str]]
    slots: int


class AwaitedCopy(msgspec.Struct, frozen=True):
    """A full copy that a node is receiving, of a slot that is stopped meanwhile.

    ``size_bytes`` is the estimated size of the whole copy, or 0 if that is unknown.
    """

    slot: int
    node: str
    received_bytes: int
    size_bytes: int


class SlotCounts(msgspec.Struct, frozen=True):
    """The numbers of slots that are unavailable, changing leader, under-replicated or moving.

    ``stopped`` slots cannot be used. ``changing`` ones are between two leaders for a moment. Those
    in ``short`` can be used, but have fewer copies than they should. ``disconnected`` counts the
    stopped slots that have enough live members, but too few connections between them. ``stalled``
    counts those that have both, but have been without a primary for longer than a failover takes.
    """

    stopped: int = 0
    changing: int = 0
    short: int = 0
    moving: int = 0
    disconnected: int = 0
    stalled: int = 0

    @property
    def without_quorum(self) -> int:
        """The stopped slots whose members are down or cannot reach each other."""
        return self.stopped - self.stalled


class ClusterReport(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the whole cluster, as compiled by the node named ``node``.

    Attributes:
        diagnosis: The problems, the worst first.
        problems: The same problems, each as one line of text.
        advice: What an operator should do to prevent future problems. It affects neither the
            overall ``level`` nor the ``headline``.
        keys: The estimated number of keys.
        keys_exact: True if that estimate is within 1 %; False if it may be further off.
    """

    cluster: str
    cluster_id: str
    epoch: int
    slot_count: int
    node: str
    level: str
    headline: str
    replicas: int = 0
    problems: list[str] = []
    diagnosis: list[Diagnosis] = []
    advice: list[Diagnosis] = []
    keys: int = 0
    keys_exact: bool = True
    slots: SlotCounts = msgspec.field(default_factory=SlotCounts)
    stopped: list[StoppedSlots] = []
    awaited_copies: list[AwaitedCopy] = []
    moves: MovesReport = msgspec.field(default_factory=MovesReport)
    nodes: list[NodeRow] = []
    unix_ms: int = 0
    """When the report was made, by the cluster's time; 0 while the node is starting."""
    backup_ms: int = 0
    """When the newest complete backup was taken, in Unix milliseconds; 0: none is known."""
    backup_begun_ms: int = 0
    """When the newest backup began, complete or not."""
    backup_point: BackupPoint | None = None
    """None unless continuous backups are expected to run."""
    damaged: list[DamagedSlot] = []
    """Slots of which only damaged copies are left."""
    mostly_damaged: list[DamagedSlot] = []
    """Slots without a primary that have a good copy, but a majority of damaged copies."""
    without_copy: list[int] = []
    """Slots of which no node has a copy. Empty unless all nodes have reported."""
    machines: list[MachineRow] = []
    slots_needing_one_machine: int = 0
    """Slots that the loss of one machine would stop even if all other nodes were up; 0 in a cluster
    on one machine."""
    spread_by_machine: bool = True
    """False until `kvstore rebalance --by-machine`, if the owners of slots ignore machines."""
    copies_confirmed: bool = False
    """Whether ``replicas`` is the number that the operator has chosen, or else the default."""

    @property
    def is_grouped(self) -> bool:
        """Whether the cluster spans several machines, and at least one runs more than one node."""
        return 1 < len(self.machines) < len(self.nodes)

    @property
    def disk_bytes_per_slot(self) -> int:
        """The mean disk space in bytes per copy of a slot, or 0 if no node reports any copies."""
        figures = [node.figures for node in self.nodes if node.figures and node.figures.slots_held]
        held = sum(one.slots_held for one in figures)
        return sum(one.disk_bytes for one in figures) // held if held else 0


def combine(
    asked: str,
    topology: Topology,
    members: Sequence[MemberStatus],
    reports: Mapping[str, NodeReport],
    clock_offsets_ms: Mapping[str, int],
) -> ClusterReport:
    """Combine the reports of the nodes that answered into a cluster report without diagnosis.

    Args:
        asked: The name of the node that builds the cluster report.
        topology: The newest topology that node ``asked`` knows.
        members: The cluster's nodes, as node ``asked`` sees them.
        reports: The report of each node that answered, by node name.
        clock_offsets_ms: How far each node's clock is ahead of the clock of node ``asked``.
    """
    states = _states(asked, members, reports)
    names = {member.id: member.name for member in members}
    up = {member.id for member in members if states[member.name] in ("alive", "suspect", SILENT)}
    led, unserved = _leaders(topology, reports)
    stopped: Counter[MemberSets] = Counter()
    changing: Counter[MemberSets] = Counter()
    disconnected = 0
    connected = connected_nodes(up, _unlinked(members, reports))
    unheard = {one for one in up if names[one] not in reports}
    overdue = _overdue_slots(reports, have_all_reported=not unheard)
    stalled: set[int] = set()
    for number, sets in zip(unserved, _members_of(unserved, topology, reports), strict=True):
        if can_be_served(SlotConfig(sets), connected):
            changing[sets] += 1
            # A quorum of running nodes without a report may be serving the slot on its own.
            if overdue >> number & 1 and not is_quorum(unheard, SlotConfig(sets)):
                stalled.add(number)
        elif is_quorum(up, SlotConfig(sets)):
            disconnected += 1
        else:
            stopped[sets] += 1
    census = _census(members, reports, changing)
    stops = {member.name: census.lost_without({member.id}) for member in members}
    rows = [
        _row(member, states[member.name], led[member.name], stops, reports, clock_offsets_ms)
        for member in sorted(members, key=lambda member: name_order(member.name))
    ]
    machines = nodes_by_machine(rows)
    machine_by_id = {node.id: machine for machine, nodes in machines.items() for node in nodes}
    figures = [report.figures for report in reports.values()]
    held = sum(one.slots_held for one in figures)
    copies = sum(one.keys_estimate for one in figures)
    damaged, mostly_damaged = _damaged_slots(unserved, reports)
    return ClusterReport(
        cluster=topology.cluster_name,
        cluster_id=topology.cluster_id,
        epoch=topology.epoch,
        slot_count=topology.slot_count,
        node=asked,
        level="good",
        headline="",
        replicas=topology.replicas,
        keys=round(copies * topology.slot_count / held) if held else 0,
        # If a node does not answer, some slots have fewer counted replicas than others.
        keys_exact=all(one.keys_exact for one in figures) and held % topology.slot_count == 0,
        slots=SlotCounts(
            stopped=stopped.total() + disconnected + len(stalled),
            disconnected=disconnected,
            stalled=len(stalled),
            changing=changing.total() - len(stalled),
            short=sum(
                report.slots.short for report in reports.values() if report.slots is not None
            ),
            moving=sum(report.moves.slots for report in reports.values()),
        ),
        stopped=[
            StoppedSlots([[names.get(n, f"{n:012x}") for n in members] for members in sets], count)
            for sets, count in stopped.most_common()
        ],
        awaited_copies=_awaited_copies(stalled, reports),
        moves=total_moves([report.moves for report in reports.values()]),
        nodes=rows,
        backup_ms=max([one.backup_ms for one in figures], default=0),
        backup_begun_ms=max([one.backup_begun_ms for one in figures], default=0),
        backup_point=_newest_point(figures),
        damaged=damaged,
        mostly_damaged=mostly_damaged,
        without_copy=_without_copy(unserved, members, reports),
        machines=[_machine_row(name, nodes, census) for name, nodes in machines.items()],
        slots_needing_one_machine=(
            census.dependent_on_one(machine_by_id) if len(machines) > 1 else 0
        ),
        spread_by_machine=is_spread_by_machine(topology),
        copies_confirmed=any(one.copies_wanted == topology.replicas for one in reports.values()),
    )


def _overdue_slots(reports: Mapping[str, NodeReport], *, have_all_reported: bool) -> int:
    """Return, as bits, the slots for which members have long known no primary.

    A running node without a report may be the primary, cut off from only some nodes. Unless all
    running nodes have reported, the reporting members of a slot must therefore agree.
    """
    overdue = 0
    disputed = 0
    for report in reports.values():
        if report.slots is not None:
            stalled = int.from_bytes(report.slots.stalled, "little")
            overdue |= stalled
            disputed |= int.from_bytes(report.slots.held or b"", "little") & ~stalled
    return overdue if have_all_reported else overdue & ~disputed


def _awaited_copies(stalled: set[int], reports: Mapping[str, NodeReport]) -> list[AwaitedCopy]:
    """Return the full copies that nodes are receiving of the ``stalled`` slots."""
    sizes = [
        (name, size)
        for name, report in reports.items()
        if report.slots is not None
        for size in report.slots.sizes
        if size.slot in stalled
    ]
    return [
        AwaitedCopy(
            size.slot,
            name,
            size.received_bytes,
            max(other.size_bytes for _, other in sizes if other.slot == size.slot),
        )
        for name, size in sizes
        if size.received_bytes is not None
    ]


def _newest_point(figures: Iterable[NodeStatus]) -> BackupPoint | None:
    """Return the newest point of continuous backups, unless they were stopped on purpose since."""
    points = [one.backup_point for one in figures if one.backup_point]
    newest = max(points, key=lambda point: point.taken_ms, default=None)
    return newest if newest and newest.every_ms else None


def nodes_by_machine(nodes: Iterable[NodeRow]) -> dict[str, list[NodeRow]]:
    """Group nodes by their machines, in the order of each machine's first node."""
    machines: dict[str, list[NodeRow]] = {}
    for node in nodes:
        machines.setdefault(machine_of(node.address), []).append(node)
    return machines


def _machine_row(name: str, nodes: Sequence[NodeRow], census: Census) -> MachineRow:
    if len(nodes) == 1:
        stops = nodes[0].stops_slots
    else:
        stops = census.lost_without({node.id for node in nodes})
    return MachineRow(name, [node.name for node in nodes], stops)


def _states(
    asked: str, members: Sequence[MemberStatus], reports: Mapping[str, NodeReport]
) -> dict[str, str]:
    """Return each node's state, such as "alive" or "dead", by node name.

    ``reports`` has the status reports that the node named ``asked`` has collected. A node that sent
    one is alive. The state of any other node is inferred from what those reports say about it.
    """
    states = {}
    for member in members:
        name = member.name
        # A node that `asked` has no connection to could not be asked for a report. It counts as
        # alive if another node can reach it.
        if name in reports or _is_reached_only_by_others(name, asked, reports):
            states[name] = "alive"
            continue
        # This node did not answer, so take the most common opinion of the nodes that did. If they
        # believe that it is alive, it is shown as `SILENT`.
        views = Counter(report.down.get(name, SILENT) for report in reports.values())
        states[name] = views.most_common(1)[0][0] if views else member.state
    return states


def _is_reached_only_by_others(name: str, asked: str, reports: Mapping[str, NodeReport]) -> bool:
    """Return whether node ``name`` is connected to some other node, but not to node ``asked``."""
    # Gossip keeps suspecting a node behind a closed port. No other suspect is listed as unlinked.
    live_states = (None, "suspect") if reports[asked].down.get(name) == "suspect" else (None,)
    return name in reports[asked].unlinked and any(
        report.slots is not None
        and name not in report.unlinked
        and report.down.get(name) in live_states
        for report in reports.values()
    )


def _leaders(
    topology: Topology, reports: Mapping[str, NodeReport]
) -> tuple[Counter[str], list[int]]:
    """Return how many slots each node serves as primary, and the slots without a serving primary.

    The counts are by node name.
    """
    led: Counter[str] = Counter()
    left = (1 << topology.slot_count) - 1
    for name, report in reports.items():
        if report.slots is not None:
            served = int.from_bytes(report.slots.served, "little") & left
            led[name] = served.bit_count()
            left &= ~served
    return led, [*numbers_in(left)]


def _members_of(
    slots: Sequence[int], topology: Topology, reports: Mapping[str, NodeReport]
) -> Iterator[MemberSets]:
    """For each of ``slots``, which have no serving primary, yield the nodes that replicate it.

    These come from the nodes' reports if a report lists the slot, and otherwise from the topology.
    """
    if not slots:
        return
    known: dict[int, MemberSets] = {}
    waiting: list[WaitingSlots] = [
        group
        for report in reports.values()
        if report.slots is not None
        for group in report.slots.waiting
    ]
    for group in waiting:
        sets = tuple(map(tuple, group.sets))
        known |= dict.fromkeys(numbers_in(int.from_bytes(group.slots, "little")), sets)
    owners = owners_of(topology)
    for number in slots:
        yield known.get(number) or (owners[number],)


def _damaged_slots(
    unserved: Sequence[int], reports: Mapping[str, NodeReport]
) -> tuple[list[DamagedSlot], list[DamagedSlot]]:
    """Return the slots whose copies are all damaged, and those whose copies are mostly damaged.

    The second list has the slots with a majority of damaged copies and at least one intact copy. It
    is limited to ``unserved``, the slots without a serving primary. Only copies on nodes that
    answer are counted.
    """
    damaged: defaultdict[int, set[str]] = defaultdict(set)
    held: dict[str, int] = {}
    for reporter, report in reports.items():
        if report.slots is None:
            return [], []
        held[reporter] = int.from_bytes(report.slots.held, "little")
        for name, numbers in report.slots.damaged.items():
            for number in numbers:
                damaged[number].add(name)
    wholly = []
    mostly = []
    for number, names in sorted(damaged.items()):
        holders = {name for name, slots in held.items() if slots >> number & 1}
        slot = DamagedSlot(number, sorted(holders & names, key=name_order))
        if holders and holders <= names:
            wholly.append(slot)
        elif 2 * len(slot.nodes) > len(holders) and number in unserved:
            mostly.append(slot)
    return wholly, mostly


def _without_copy(
    unserved: Sequence[int], members: Sequence[MemberStatus], reports: Mapping[str, NodeReport]
) -> list[int]:
    """Return the slots in ``unserved`` that are not stored on any node.

    ``unserved`` lists the slots that have no serving primary. The result is empty unless every node
    has reported which slots it stores.
    """
    held = 0
    for member in members:
        report = reports.get(member.name)
        if report is None or report.slots is None:
            return []
        held |= int.from_bytes(report.slots.held, "little")
    return [number for number in unserved if not held >> number & 1]


def _census(
    members: Sequence[MemberStatus],
    reports: Mapping[str, NodeReport],
    changing: Mapping[MemberSets, int],
) -> Census:
    """Collect the data for computing which node failures would make which slots unavailable.

    Args:
        members: The cluster's nodes.
        reports: Each node's report, by node name. A report describes the slots that its node leads.
        changing: The slots that have no primary at the moment, but enough live replicas to elect
            one. No report describes them. Each key is a replica configuration (the ids of the nodes
            that replicate a slot), and its value is the number of such slots with that
            configuration.
    """
    ids = {member.name: member.id for member in members}
    configs = [config for report in reports.values() for config in report.members or ()]
    configs += [  # no primary reports these slots
        ConfigStatus([list(nodes) for nodes in sets], [], slots, wanted=True)
        for sets, slots in changing.items()
    ]
    return take_census(
        configs,
        {ids[name] for name, report in reports.items() if name in ids and not report.is_full},
        _unlinked(members, reports),
        {ids[name] for name, report in reports.items() if name in ids and report.figures.stopping},
    )


def _unlinked(
    members: Sequence[MemberStatus], reports: Mapping[str, NodeReport]
) -> dict[NodeId, list[NodeId]]:
    """Map each node that has reported to the nodes that it cannot connect to."""
    ids = {member.name: member.id for member in members}
    return {
        ids[name]: [ids[other] for other in report.unlinked if other in ids]
        for name, report in reports.items()
        if name in ids
    }


def _row(
    member: MemberStatus,
    state: str,
    led: int,
    stops: Mapping[str, int],
    reports: Mapping[str, NodeReport],
    clock_offsets_ms: Mapping[str, int],
) -> NodeRow:
    report = reports.get(member.name)
    known: dict[str, Any] = msgspec.structs.asdict(member) | {"state": state, "slots_led": led}
    known["slots_held"] = 0 if report is None else report.figures.slots_held
    if report is None:
        return NodeRow(**known)
    return NodeRow(
        **known,
        figures=report.figures,
        stops_slots=stops[member.name],
        unlinked=report.unlinked,
        clock_offset_ms=clock_offsets_ms.get(member.name),
        slots_behind=sum(one.catching_up.get(member.name, 0) for one in reports.values()),
        placed_epoch=report.placed_epoch,
    )
