"""Check what must hold in a simulated cluster at any time, and when everything has healed.

The checker looks into the nodes from outside, often, and remembers what it saw. So it also compares
two replicas that are at the same position at different times. A check is cheap, because it reads
only what has changed since the last one.
"""

from contextlib import contextmanager
from hashlib import blake2b
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from kvstore.cluster.ballot import ERA_ROUNDS
from kvstore.cluster.gossip.members import MemberState
from kvstore.cluster.limits import (
    FRAME_BYTES_MAX,
    PEER_UNSENT_BYTES_MAX,
    SLOT_OPERATIONS_IN_FLIGHT_MAX,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.replication.reconfigure import next_config
from kvstore.cluster.replication.slot import HELD_CALLS_MAX, Primary
from kvstore.cluster.topology.system_slot import owners
from kvstore.node.loop import CoreLoop
from kvstore.storage.engine import Table
from kvstore.values.codec import version_from_text
from tests.simulation.checkers.can_stop import SpareNodes
from tests.simulation.checkers.leaks import REST_ENTRIES_MAX, container_sizes
from tests.simulation.checkers.linearizability import Conflicted
from tests.simulation.checkers.ordered_index import check_no_index_fault
from tests.simulation.checkers.replica_invariants import Life, ReplicaInvariants, check_log
from tests.simulation.runtime.process_loop import Violation

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from kvstore.cluster.ballot import NodeId, Position
    from kvstore.cluster.replication.messages import SlotMessage
    from kvstore.cluster.replication.slot import Slot
    from tests.simulation.checkers.linearizability import Event
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.world import World

Held = list[list[tuple["Machine", "Slot"]]]

WAITING_CALLS_MAX = 100
"""More calls than the clients of a simulation have open at once."""


class ClusterInvariants:
    """Checks one simulated cluster."""

    def __init__(self, world: World, slot_count: int) -> None:
        self._world = world
        self.slot_count = slot_count
        self._looked: dict[tuple[int, NodeId], tuple[object, ...]] = {}
        """(slot, node) -> the position at which its content was last read."""
        self._led: dict[tuple[int, NodeId], Primary] = {}
        """(slot, node) -> the role whose ballot was last checked."""
        self._contents: dict[tuple[int, Position], tuple[str, bytes]] = {}
        """(slot, position) -> the first node seen there, and a digest of its content."""
        self._ballots: dict[tuple[int, Any], tuple[NodeId, int]] = {}
        """(slot, ballot) -> the node that serves in it, and the start of its process."""
        self._replica_invariants = ReplicaInvariants(sees_all=False)
        self._spare_nodes = SpareNodes(world)

    def replicas(self) -> Held:
        """Return the replicas of each slot; the system slot is the last."""
        held: Held = [[] for _ in range(self.slot_count + 1)]
        for machine, node in self._world.nodes():
            for slot in node.table.slots:
                if slot is not None and slot.holds_state:
                    held[slot.number].append((machine, slot))
        return held

    def look(self) -> None:
        """Check the invariants of the protocol over all nodes.

        Raises:
            Violation: one does not hold.
        """
        for machine, node in self._world.nodes():
            if machine.disk.refuses:  # reading the store writes what is pending
                continue
            node.table.check()
            self._bounded(machine, node)
            self._spare_nodes.look(machine)
            self._check_forwarded(machine, node)
            check_no_index_fault(node)
            is_rotten = machine.disk.is_rotten
            life = self._life(machine)
            for slot in node.table.slots:
                if slot is None:
                    continue
                if not machine.disk.is_old_copy:  # else it must say nothing, which `hear` checks
                    self._replica_invariants.look(life, slot)
                if isinstance(slot.role, Primary):
                    self._lead(machine, slot, slot.role)
                if slot.holds_state and not slot.damaged and not is_rotten:
                    self._compare(machine, node, slot)

    @contextmanager
    def listening(self) -> Iterator[None]:
        """Within the block, check what the nodes say after a sync."""
        synced = CoreLoop._on_synced

        def overheard(loop: CoreLoop, after: Mapping[NodeId, list[SlotMessage]]) -> None:
            if not loop._is_closed:
                (machine,) = (m for m in self._world.machines if m.id == loop._me)
                self._replica_invariants.hear(self._life(machine), after)
            synced(loop, after)

        with patch.object(CoreLoop, "_on_synced", overheard):
            yield

    @staticmethod
    def _life(machine: Machine) -> Life:
        node = machine.node
        assert node is not None
        return Life(machine.id, machine.starts, node.table.slots, node.store, machine.disk.engine)

    def _lead(self, machine: Machine, slot: Slot, role: Primary) -> None:
        """Check that no two processes lead in one ballot, and that no primary has too many
        waiting."""
        key = (slot.number, machine.id)
        if self._led.get(key) is not role:
            self._led[key] = role
            mine = (machine.id, machine.starts)
            if self._ballots.setdefault((slot.number, role.ballot), mine) != mine:
                raise Violation(f"slot {slot.number} has two primaries of ballot {role.ballot}")
        _bound(machine, "waiting", len(role.waiting), SLOT_OPERATIONS_IN_FLIGHT_MAX)
        _bound(machine, "held", len(role.held_calls), HELD_CALLS_MAX)
        # R5: calls that waited for transactions have raised the limit
        waited = WAITING_CALLS_MAX if self._world.steps.has_sent else 0
        retried_max = self._world.plan.knobs.retried + 1 + waited
        _bound(machine, "retried", len(role.retried_ids), retried_max)

    def _compare(self, machine: Machine, node: Any, slot: Slot) -> None:
        key = (slot.number, machine.id)
        here = (slot.established, slot.sequence, slot.prefix, slot.config)
        if self._looked.get(key) == here:
            return
        self._looked[key] = here
        digest = self._digest(node, slot)
        host, other = self._contents.setdefault(
            (slot.number, slot.position), (machine.host, digest)
        )
        if other != digest:
            raise Violation(
                f"slot {slot.number}: {host} and {machine.host} differ at {slot.position}"
            )

    @staticmethod
    def _digest(node: Any, slot: Slot) -> bytes:
        """Digest the records, key log and config of a replica."""
        records = node.store.scan(slot.prefix, b"", 10_000, hidden=True)
        log = node.store.log_entries(slot.prefix, 0)
        if slot.established.round < ERA_ROUNDS:  # R19: an era begins with a single entry
            check_log(slot, log)
        return blake2b(
            repr((records, log, slot.long_begin, slot.config)).encode(), digest_size=16
        ).digest()

    def _bounded(self, machine: Machine, node: Any) -> None:
        """Check that no queue of a node exceeds its limit."""
        for link in (*node.peers._data.values(), *node.peers._gossip.values()):
            unsent_max = PEER_UNSENT_BYTES_MAX + FRAME_BYTES_MAX
            _bound(machine, "unsent", link.unsent_bytes, unsent_max)

    @staticmethod
    def _check_forwarded(machine: Machine, node: Any) -> None:
        """Check that no request waits for the answer of a node that counts as unreachable (R10)."""
        for leader, _ in node.router.forwarding.sent.values():
            if leader not in node.table._ctx.reachable:
                raise Violation(f"{machine.host} waits for node {leader}, which it has given up")

    def is_served(self) -> bool:
        """Whether every member runs and knows a primary for every slot."""
        members = [m for m in self._world.machines if not m.out]
        nodes = self._world.nodes()
        return len(nodes) == len(members) and not any(
            node.board.not_ready_reason()
            or None in node.table.leaders_of(range(node.topology.slot_count))
            for _, node in nodes
        )

    def is_equal(self) -> bool:
        """Whether all moves have ended and all replicas are at one position, with everything
        committed."""
        return next(self.unequal(), None) is None

    def unequal(self) -> Iterator[str]:
        """Describe what is not in order yet, for a person."""
        nodes = self._world.nodes()
        epochs = {node.topology.epoch for _, node in nodes}
        if len(epochs) != 1:
            yield f"epochs {sorted(epochs)}"
            return
        topology = nodes[0][1].topology
        if {node.id for node in topology.nodes} != {m.id for m, _ in nodes}:
            yield f"members {[node.name for node in topology.nodes]}"
        for machine, _ in nodes:
            if machine.disk.is_rotten:
                yield f"{machine.host} has a rotten record"
        for machine, node in nodes:
            for other, _ in nodes:
                if node.gossip.swim.state(other.id) is not MemberState.ALIVE:
                    yield f"{machine.host} does not believe that {other.host} lives"
        wanted = owners(topology)
        for number, held in enumerate(self.replicas()):
            leads = [slot for _, slot in held if isinstance(slot.role, Primary)]
            places = ", ".join(f"{m.host} {s.position.established}.{s.sequence}" for m, s in held)
            if len(leads) != 1:
                yield f"slot {number} has {len(leads)} primaries ({places})"
                continue
            slot = leads[0]
            if next_config(slot.config, wanted[number]) is not None:
                yield f"slot {number} is at {slot.config}, not at {wanted[number]}"
            if {machine.id for machine, _ in held} != set(slot.config.members):
                yield f"slot {number} is held by others than {slot.config.members} ({places})"
            if len({slot.position for _, slot in held}) != 1 or any(s.damaged for _, s in held):
                yield f"slot {number} differs ({places})"
            assert isinstance(slot.role, Primary)
            if slot.role.committed != slot.sequence:
                yield f"slot {number} has committed {slot.role.committed} of {slot.sequence}"

    def may_lose_a_disk(self, copies_min: int) -> bool:
        """Whether every slot keeps a quorum of undamaged copies if one more disk is lost."""
        machines = self._world.machines
        ids = {machine.id for machine in machines if not machine.out}
        nodes = self._world.nodes()
        if {machine.id for machine, _ in nodes} != ids or any(m.disk.lost for m in machines):
            return False
        for machine, node in nodes:
            if machine.disk.fail_next_sync or machine.disk.is_rotten:
                return False
            if not {member.id for member in node.topology.nodes} <= ids:
                return False
        for held in self.replicas():
            for _, slot in held:
                sets = slot.config.sets
                if slot.damaged or not set(slot.config.everyone) <= ids:
                    return False
                if any(len(members) < copies_min for members in sets):
                    return False
        return True

    def check_exactly_once(self) -> None:
        """Check that no operation appears twice in a key log.

        Raises:
            Violation: one does.
        """
        for number, held in enumerate(self.replicas()):
            machine, slot = held[0]
            assert machine.node is not None
            seen = set()
            for sequence, raw in machine.node.store.log_entries(slot.prefix, 0):
                entry = decode_entry(raw)
                operation = (entry.client, entry.number)
                if entry.client and operation in seen:
                    raise Violation(f"slot {number} carried out {operation} again at {sequence}")
                seen.add(operation)

    def check_told(self, events: list[Event]) -> None:
        """Check that everything that clients heard of has committed.

        Raises:
            Violation: another operation is in its place.
        """
        self.look()
        for event in events:
            match event.answer:
                case str(version) | (_, str(version)) | Conflicted(current=str(version)):
                    number = slot_of(event.key.encode(), self.slot_count)
                    self._replica_invariants.tell(number, version_from_text(version))
                case _:
                    pass
        self._replica_invariants.judge()

    def left_over(self) -> Iterator[str]:
        """Yield everything that is still waiting anywhere."""
        for machine, node in self._world.nodes():
            # An abandoned whole copy has another prefix, and is dropped only after its timeout.
            held = tuple(slot.prefix for slot in node.table.slots if slot and slot.holds_state)
            stored = [key for key, _ in machine.disk.records(Table.CONTENT) if key.startswith(held)]
            left = {
                "requests": node.router.in_flight,
                "admitted": node.admission.requests,
                "admitted bytes": node.admission.size_bytes,
                "questions about reads": len(node.table.reads._asked),
                "reads of writes in flight": len(node.table.reads.uncommitted),
                "slots with locks, pauses or waiters": len(node.table._ctx.locks),
                "slots with coordinations": len(node.table._ctx.coordinating),
                "calls in the backlog": len(node.table.transactions.backlog.tickets),
                "stored intents and decisions": len(stored),
                "gets": node.gets._keys,
                "records of gets": node.gets._held_bytes,
                "waiting": sum(
                    len(slot.role.waiting) + len(slot.role.held_calls)
                    for slot in node.table.slots
                    if slot is not None and isinstance(slot.role, Primary)
                ),
            }
            for what, count in left.items():
                if count:
                    yield f"{machine.host} still has {count} {what}"
            for where, count in container_sizes(node):
                # Slow seeds have many retries. `_lead` checks the limit on their ids (R5).
                if self._world.plan.speeds and where.endswith(".retried_ids"):
                    continue
                if count > REST_ENTRIES_MAX:
                    yield f"{machine.host} still has {count} entries in {where}"


def _bound(machine: Machine, what: str, count: int, limit: int) -> None:
    if count > limit:
        raise Violation(f"{machine.host}: {count} {what}, {limit} is the most")
