"""What a node reports about itself and its cluster; computed on request."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.members import MemberState
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.cluster.replication.slot import Candidate, Primary, Slot
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.topology.document import AWAY, LEAVING, Topology
from kvstore.common.units import counted
from kvstore.node.dependencies import Dependencies
from kvstore.node.indexer import Indexer
from kvstore.node.membership.membership import Membership
from kvstore.node.membership.other_clusters import Callers
from kvstore.node.neighbours import Neighbours
from kvstore.node.ports.peers import Peers
from kvstore.node.ports.quota import Quota
from kvstore.node.recovery import has_founded_alone
from kvstore.node.roster import Roster
from kvstore.node.routing.router import Router
from kvstore.node.snapshots import Snapshots
from kvstore.node.status.health import Health
from kvstore.node.status.held_slots import HeldSlots, MemberSets, SlotSize, WaitingSlots, slot_bits
from kvstore.node.status.key_count import KeyCount
from kvstore.node.status.loop_stalls import LoopStalls
from kvstore.node.status.slow_nodes import slow_nodes
from kvstore.node.status.status_records import (
    ARRIVAL_MS,
    BackupPoint,
    MemberStatus,
    NodeStatus,
    SlotStatus,
    name_order,
)
from kvstore.node.status.transaction_status import transaction_status
from kvstore.node.status.unserved import Unserved
from kvstore.node.watching import Watching
from kvstore.security.node_security import NodeSecurity
from kvstore.storage.disk_backlog import DiskBacklog

COUNT_CACHE_MS = 500
"""How long a count of slots without a primary is reused, while at least one still has none."""

HANDOVER_GRACE_MS = 2_000
"""How long a slot may have no primary before a ready node stops being ready. While slots move, some
change their primary at any time, and each is served again within milliseconds."""


SIZES_MAX = 16
"""Number of slots without a primary whose sizes a report has."""

BACKLOG_ADVICE = (
    "has a backlog of compactions, so the cluster slows down bulk writes; if that lasts, give the"
    " node more CPU time or a faster disk"
)

LACK_OF_CPU_SHOWN_MS = 10_000


class Unled(NamedTuple):
    """A summary of the slots for which this node knows no primary ("unled" slots).

    The readiness check uses it to decide whether the node can serve. `counted_ms` is when the slots
    were counted, so that a recent summary can be reused.
    """

    slot: int
    """The number of one slot without a primary."""
    waiting: int
    """The number of those slots that have a copy on this node, a quorum that this node reaches, and
    no route through another node."""
    since_ms: int
    """When the first of the `waiting` slots lost its primary."""
    is_alone: bool
    """Whether this node reaches neither a quorum for any slot nor any primary."""
    counted_ms: int


ALL_LED = Unled(slot=-1, waiting=0, since_ms=0, is_alone=False, counted_ms=0)


class StatusBoard:
    """Builds the status reports in which a node describes itself and its view of the cluster.

    Args:
        callers: The nodes of other clusters that connect to this node.
    """

    def __init__(
        self,
        *,
        deps: Dependencies,
        roster: Roster,
        table: SlotTable,
        router: Router,
        key_count: KeyCount,
        snapshots: Snapshots,
        membership: Membership,
        neighbours: Neighbours,
        links: Peers,
        watching: Watching,
        stalls: LoopStalls,
        quota: Quota,
        health: Health,
        security: NodeSecurity,
        callers: Callers,
        indexer: Indexer,
        backlog: DiskBacklog,
    ) -> None:
        self._me = roster.me
        self._roster = roster
        self._membership = membership
        self._neighbours = neighbours
        self._links = links
        self._deps = deps
        self._watching = watching
        self._stalls = stalls
        self._quota = quota
        self._health = health
        self._security = security
        self._callers = callers
        self._indexer = indexer
        self._backlog = backlog
        self._clock = deps.clock
        self._started_ms = deps.clock.now_ms()
        self._table = table
        self._router = router
        self._key_count = key_count
        self._snapshots = snapshots
        self.unserved = Unserved(table, self._me, deps.clock.now_ms)
        self.is_stopping = False
        self._unled = ALL_LED
        self._unled_since: dict[int, int] = {}
        """For each slot that had a quorum but no primary at the last count: when that began."""
        self._is_ready = False
        """Whether the last report said that the node is ready."""

    def repaired_total(self) -> int:
        """Return the number of damaged copies that this node has replaced."""
        return self._table.scrub.repaired_total

    def states(self) -> dict[NodeId, str]:
        """Return the state of each node in the cluster, such as "alive", as known from gossip.

        If the topology lists a node as leaving or away, that state is returned instead.
        """
        topology = self._roster.topology
        known = self._neighbours.gossip_members()
        states = {listed.id: "alive" for listed in topology.nodes}
        for listed in topology.nodes:
            if listed.state in (LEAVING, AWAY):
                states[listed.id] = listed.state
            elif listed.id in known:
                states[listed.id] = known[listed.id].state.name.lower()
        return states

    def members(self) -> list[MemberStatus]:
        """Return the status of each node in the cluster, including its liveness from gossip.

        The number of slots that a node leads (``slots_led``) is approximate. For example, a dead
        node is still counted as the leader of its slots until other nodes take them over.
        """
        topology = self._roster.topology
        now_ms = self._clock.now_ms()
        # Count only the announcements from other nodes: checking every slot takes milliseconds.
        announced = self._table.leaders.announced
        led = Counter(announced.values())
        if topology.system_slot in announced:
            led[announced[topology.system_slot]] -= 1
        known = self._neighbours.gossip_members()
        found = []
        for listed in topology.nodes:
            member = known.get(listed.id)
            found.append(
                MemberStatus(
                    id=listed.id,
                    name=listed.name,
                    address=listed.address,
                    http_address=listed.http_address,
                    zone=listed.zone,
                    state=member.state.name.lower() if member is not None else "alive",
                    since_ms=now_ms
                    - (member.state_since_ms if member is not None else self._started_ms),
                    slots_led=led[listed.id],
                    slots_held=0,
                    leaving=listed.state == LEAVING,
                    away=listed.state == AWAY,
                    given_up=self._roster.is_given_up(listed.id),
                )
            )
        return found

    def slot_status(self, slot: int) -> SlotStatus:
        """Return a slot's primary, its replica nodes, and the state of this node's replica.

        If this node has no replica of the slot, ``members`` and ``learners`` are empty.
        """
        name_of = self._roster.name_of
        leader = self._table.leader_of(slot)
        primary = name_of(leader) if leader is not None else None
        wanted = self._table.moves.wanted
        owners = [name_of(n) for n in wanted[slot]] if wanted else []
        mine = self._table.slots[slot]
        if mine is None:
            return SlotStatus(
                slot,
                members=[],
                learners=[],
                primary=primary,
                role="none",
                ballot="",
                sequence=0,
                committed=None,
                owners=owners,
            )
        role = "replica"
        committed = None
        if isinstance(mine.role, Primary):
            role = "primary"
            committed = mine.role.committed
        elif isinstance(mine.role, Candidate):
            role = "candidate"
        ballot = f"{mine.established.round}.{name_of(mine.established.node)}"
        return SlotStatus(
            slot=slot,
            members=[name_of(n) for n in mine.config.members],
            learners=[name_of(n) for n in mine.config.learners],
            primary=primary,
            role=role,
            ballot=ballot,
            sequence=mine.sequence,
            committed=committed,
            owners=owners,
        )

    def not_ready_reason(self) -> str:
        """Return why this node is not ready to serve, or "" if it is ready.

        The node is not ready in these cases:

        - Its data directory is an old copy, such as a restored disk snapshot.
        - It is no longer a member of the cluster.
        - It reaches too few other nodes to serve any slot.
        - It has a copy of a slot and reaches a quorum of that slot's replicas, but cannot reach a
          primary, either directly or through another node. This is normal for a moment while a slot
          changes its primary, so in this case a ready node stays ready for `HANDOVER_GRACE_MS`.

        Other unavailable slots do not affect readiness. Taking nodes out of a load balancer would
        not help those slots, and could take out every node.
        """
        reason = self._reason()
        self._is_ready = not reason
        return reason

    def _reason(self) -> str:
        topology = self._roster.topology
        if reason := self._membership.old_copies.reason:
            return reason
        if not self._roster.knows(self._me):
            return f"this node is not a member of the cluster any more (epoch {topology.epoch})"
        unled = self._count_unled(topology)
        is_brief = self._is_ready and self._clock.now_ms() - unled.since_ms < HANDOVER_GRACE_MS
        if unled.waiting and not is_brief:
            slots_have = counted(unled.waiting, "slot has", "slots have", commas=False)
            return f"{slots_have} no primary known to this node"
        if unled.is_alone:
            return "this node reaches too few other nodes to serve any slot"
        return ""

    def _count_unled(self, topology: Topology) -> Unled:
        """Return a summary of the slots for which this node knows no primary.

        While some slot has no primary, the summary may be up to `COUNT_CACHE_MS` old. Once all
        slots have a primary, `ALL_LED` is returned without that delay.
        """
        table = self._table
        last = self._unled
        now_ms = self._clock.now_ms()
        # Counting takes milliseconds, and a caller that waits for the node to be ready asks often.
        is_recent = last is not ALL_LED and now_ms - last.counted_ms < COUNT_CACHE_MS
        if is_recent and table.leader_of(last.slot) is None:
            return last
        leaders = table.leaders_of(range(topology.slot_count))
        unled = [n for n, leader in enumerate(leaders) if leader is None]
        since = self._unled_since
        reachable = table.reachable

        def has_quorum(slot: Slot | None) -> bool:
            return slot is not None and slot.holds_state and is_quorum(reachable, slot.config)

        self._unled_since = {
            number: since.get(number, now_ms)
            for number in unled
            if has_quorum(table.slots[number]) and self._neighbours.detour(number) is None
        }
        if not unled:
            self._unled = ALL_LED
            return ALL_LED
        is_alone = {*leaders} <= {None, self._me} and not any(map(has_quorum, table.slots))
        since_ms = min(self._unled_since.values(), default=0)
        self._unled = Unled(unled[0], len(self._unled_since), since_ms, is_alone, now_ms)
        return self._unled

    def status(self) -> NodeStatus:
        """Return this node's status: readiness, problems, resource usage and counters."""
        table = self._table
        router = self._router
        roster = self._roster
        stalls = self._stalls
        name_of = self._roster.name_of
        figures = process_status(
            self._me,
            roster.name,
            self.not_ready_reason(),
            self._clock.now_ms() - self._started_ms,
            self._deps,
            self._security,
        )
        held = [
            slot is not None and slot.holds_state
            for slot in table.slots[: roster.topology.slot_count]
        ]
        mine = self.slots()
        topology = roster.topology
        callers = self._callers.recent(topology.cluster_id)
        shares_name = any(caller.cluster_name == topology.cluster_name for caller in callers)
        keys, keys_exact = self._key_count.estimate(figures.keys_estimate)
        lacked_cpu_at_ms = max(1_000 * self._quota.refused_at, stalls.lasting_at_ms)
        lacks_cpu = self._clock.now_ms() - lacked_cpu_at_ms < LACK_OF_CPU_SHOWN_MS
        index = self._indexer.status()
        return msgspec.structs.replace(
            self._health.with_disk(figures),
            problems=[
                *figures.problems,
                *self._membership.old_copies.problems(name_of),
                *self._links.problems(),
                *self._health.problems(),
                *self._indexer.problems(),
            ],
            advice=[
                *figures.advice,
                *self._membership.arrival.advice(topology),
                *(["lacks CPU time; give it more, or add nodes"] if lacks_cpu else []),
                *([BACKLOG_ADVICE] if self._backlog.percent else []),
            ],
            lacks_cpu=lacks_cpu,
            backlog_percent=self._backlog.percent,
            ordered_index=index.state,
            ordered_index_share=index.built_share,
            cpu_refusals_total=self._quota.refusals_total,
            stopping=self.is_stopping,
            expected_by=sorted((caller.name for caller in callers), key=name_order),
            may_be_stray=shares_name and has_founded_alone(self._deps.engine),
            displaced_peers=self._links.displaced(),
            congested_peers=self._links.congested(),
            slow_nodes=slow_nodes(table, roster, self._neighbours, self._clock.now_ms()),
            peer_sent_bytes_total=self._links.sent_bytes,
            watches=self._watching.count,
            loop_stalls_total=stalls.total,
            loop_stall_longest_ms=stalls.longest_ms,
            keys_estimate=keys,
            keys_exact=keys_exact,
            slots_led=int.from_bytes(mine.served).bit_count(),
            slots_held=held.count(True),
            requests_in_flight=router.in_flight,
            reads_total=router.reads_total,
            writes_total=router.writes_total,
            backup_ms=self._snapshots.times.backup_ms,
            backup_begun_ms=self._snapshots.times.begun_ms,
            backup_point=self._backup_point(),
            backup_rounds=self._backup_rounds(),
            scrub_bytes_total=table.scrub.bytes_total,
            scrub_passes_total=table.scrub.passes_total,
            damage_found_total=table.scrub.found_total,
            damaged_copies=table.scrub.damaged,
            repaired_total=table.scrub.repaired_total,
            slots_moving=table.moves.pending,
            copied_bytes_total=table.moves.throttle.spent_total,
            slots_short=mine.short,
            transactions=transaction_status(table, name_of),
        )

    def _backup_point(self) -> BackupPoint | None:
        times = self._snapshots.times
        if not times.point_ms:
            return None
        age_ms = max(self._clock.unix_ms() - times.point_ms, 0)
        return BackupPoint(times.point_ms, times.every_ms, age_ms)

    def _backup_rounds(self) -> dict[str, BackupPoint]:
        now_ms = self._clock.unix_ms()
        return {
            one.base: BackupPoint(one.taken_ms, one.every_ms, max(now_ms - one.taken_ms, 0))
            for one in self._snapshots.times.rounds
        }

    def slots(self) -> HeldSlots:
        """Return a report on the slots of which this node has a copy.

        It says which of them this node leads with a quorum, which are waiting for a leader or a
        quorum, and which have a damaged copy.
        """
        table = self._table
        topology = self._roster.topology
        reachable = table.reachable
        me = self._me
        usable: dict[int, bool] = {}
        served: list[int] = []
        configs: list[SlotConfig] = []
        waiting: defaultdict[MemberSets, list[int]] = defaultdict(list)
        leaders = table.leaders_of(range(topology.slot_count))
        for number, (slot, leader) in enumerate(zip(table.slots, leaders, strict=False)):
            if slot is None or not slot.holds_state or leader not in (me, None):
                continue
            config = slot.config  # equal configs are one object, so each is checked once
            if leader == me and id(config) not in usable:
                usable[id(config)] = is_quorum(reachable, config)
            if leader == me and usable[id(config)]:
                served.append(number)
                configs.append(config)
            else:
                waiting[config.sets].append(number)
        short = sum(
            slots
            for config, slots in _count_equal(configs)
            if len(reachable.intersection(config.members)) < topology.replicas
        )
        stalled = [number for number in self.unserved.stalled() if number < topology.slot_count]
        return HeldSlots(
            served=slot_bits(served),
            short=short,
            waiting=[
                WaitingSlots([list(members) for members in sets], slot_bits(numbers))
                for sets, numbers in waiting.items()
            ],
            damaged=self._damaged(),
            held=slot_bits(
                s.number for s in table.slots if s and s.holds_state and not s.is_emptied
            ),
            stalled=slot_bits(stalled),
            sizes=self._sizes(stalled),
        )

    def _sizes(self, numbers: list[int]) -> list[SlotSize]:
        """Return the sizes of the slots that are being copied to this node, then of the largest."""
        count = self._key_count
        slots = [slot for number in numbers if (slot := self._table.slots[number]) is not None]
        slots.sort(key=lambda slot: (slot.newer_copy is None, -count.record_bytes(slot)))
        return [
            SlotSize(slot.number, count.size_bytes(slot))
            if (copy := slot.newer_copy) is None
            else SlotSize(slot.number, size_bytes=0, received_bytes=copy.stored_bytes)
            for slot in slots[:SIZES_MAX]
        ]

    def _damaged(self) -> dict[str, list[int]]:
        """Return the numbers of the slots with a damaged copy, by the name of the copy's node.

        This covers this node's copies, and the copies on peers that this node has compared during
        its background integrity check (scrub).
        """
        damaged: defaultdict[str, list[int]] = defaultdict(list)
        for number, node in sorted(self._table.scrub.damaged_copies()):
            damaged[self._roster.name_of(node)].append(number)
        return dict(damaged)

    def down(self) -> dict[str, str]:
        """The nodes that gossip does not believe alive, by name, with their states."""
        name_of = self._roster.name_of
        return {
            name_of(node): member.state.name.lower()
            for node, member in self._neighbours.gossip_members().items()
            if member.state is not MemberState.ALIVE and self._roster.knows(node)
        }

    def unlinked(self) -> list[str]:
        """Return the names of the nodes to which this node has no connection.

        A node that has joined, come back or failed within `ARRIVAL_MS` is left out, because its
        connections may still be changing.
        """
        links = self._links.names()
        known = self._neighbours.gossip_members()
        before_ms = self._clock.now_ms() - ARRIVAL_MS
        return [
            self._roster.name_of(node)
            for node, up in links.items()
            if not up and node in known and self._neighbours.changed_at_ms(node) <= before_ms
        ]


def process_status(
    me: NodeId,
    name: str,
    not_ready_reason: str,
    uptime_ms: int,
    deps: Dependencies,
    security: NodeSecurity,
) -> NodeStatus:
    """Return the part of a node's status that is known even before it joins a cluster.

    It includes uptime, memory, disk and certificates. The slot and request counts are zero.
    """
    stats = deps.engine.stats()
    commit = deps.commit
    return NodeStatus(
        id=me,
        name=name,
        version=_version(),
        ready=not not_ready_reason,
        not_ready_reason=not_ready_reason,
        uptime_ms=uptime_ms,
        keys_estimate=stats.records_count,
        disk_bytes=stats.disk_bytes,
        memory_bytes=_memory_bytes(),
        slots_led=0,
        slots_held=0,
        requests_in_flight=0,
        reads_total=0,
        writes_total=0,
        syncs_total=commit.syncs,
        sync_ms_mean=1_000 * commit.sync_seconds_total / commit.syncs if commit.syncs else 0.0,
        sync_ms_recent=1_000 * commit.recent_sync_s(),
        problems=security.problems(),
        advice=security.advice(),
        certificate_days=security.certificate_days(),
        authority_days=security.authority_days(),
        trusted_authorities=security.trust().trusted,
        signing_authorities=security.trust().signers,
        tokens_expiring=len(security.guard.expiring_tokens()),
        refused_certificates=security.refused_addresses(),
        insecure=security.insecure,
    )


def _count_equal(configs: list[SlotConfig]) -> Iterator[tuple[SlotConfig, int]]:
    """Yield each distinct slot configuration, and how often it occurs in `configs`.

    They are compared by identity, because comparing thousands by value takes 5 ms. That is correct
    because `slot_config.shared` interns them: equal configurations are the same object.
    """
    by_id = {id(config): config for config in configs}
    for key, count in Counter(map(id, configs)).items():
        yield by_id[key], count


@cache
def _version() -> str:
    # Imported late, here and below, so that a node starts faster.
    from importlib.metadata import version

    return version("ringkv")


def _memory_bytes() -> int:
    with suppress(ImportError):  # psutil does not support every platform
        import psutil

        return int(psutil.Process().memory_info().rss)
    return 0
