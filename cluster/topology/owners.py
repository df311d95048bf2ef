"""The table of owners in a topology document.

The node that changes the topology also computes the new owners (`placement.assign`) from the
previous table, and stores both in one step. All others only read the table. So the placement is
computed once, and releases with different placement rules still agree.

The table contains seats instead of node ids: two bytes instead of six, and a node that replaces
another one takes its seat and so exactly its slots. The row of a slot lists its owners, the
preferred primary first. Then follow former owners that are leaving or away, at most as many as a
slot has replicas, so that a node that returns gets its former slots back. All rows have the same
length; 0 fills empty places.

Releases up to 0.5 ignore machines. The document does not say who computed its table, but the table
shows whether it respects machines (`is_spread_by_machine`). If it does, every change keeps it so.
Otherwise changes ignore machines too, so that a join or a failure never moves more than its own
share of the data, until the operator asks for `changes.ByMachine`.
"""

import struct
from itertools import chain

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.placement.assign import place
from kvstore.cluster.placement.ring import Seat
from kvstore.cluster.placement.spread import Spread
from kvstore.cluster.topology.document import Node, Topology


def assign_owners(topology: Topology, *, by_machine: bool = True) -> Topology:
    """Return the topology with every slot assigned to the nodes that should replicate it.

    As few existing assignments as possible are changed. With ``by_machine``, the replicas of a slot
    are put on different machines where possible.
    """
    topology = msgspec.structs.replace(topology, nodes=_with_seats(topology.nodes))
    known = {node.seat for node in topology.nodes if node.seat}
    active = [node for node in topology.nodes if node.is_active]
    if not by_machine:  # as if all nodes were on one machine
        active = [msgspec.structs.replace(node, address="") for node in active]
    before = [tuple(seat for seat in row if seat in known) for row in _rows(topology)]
    owners = place(before, active, topology.slot_count, topology.replicas, topology.primary_zone)
    absent = known.difference(node.seat for node in active)
    rows = owners
    if absent and before:
        rows = [
            (*row, *[seat for seat in old if seat in absent][: topology.replicas])
            for row, old in zip(owners, before, strict=True)
        ]
    width = max(map(len, rows))
    seats = [seat for row in rows for seat in (*row, *(0,) * (width - len(row)))]
    return msgspec.structs.replace(topology, owners=struct.pack(f"<{len(seats)}H", *seats))


def owners_of(topology: Topology) -> list[tuple[NodeId, ...]]:
    """Return, for each data slot, the nodes that should replicate it.

    The nodes are in their order of preference for being the primary (rule 10 of `protocol.md`).
    """
    ids = {node.seat: node.id for node in topology.nodes}
    columns = _columns(topology)[: _copies(topology)]
    return [*zip(*([ids[seat] for seat in column] for column in columns), strict=True)]


def is_spread_by_machine(topology: Topology) -> bool:
    """Return whether each slot's replicas are spread over as many machines as possible.

    Spreading over zones takes priority, and can limit the number of machines. O(slots).
    """
    active = [node for node in topology.nodes if node.is_active]
    if len({node.machine for node in active}) in (1, len(active)):
        return True
    copies = _copies(topology)
    rows = set(zip(*_columns(topology)[:copies], strict=True))
    return all(map(Spread(active, copies).allows, rows))


def check_owners(topology: Topology) -> None:
    """Validate the table of slot owners against the list of nodes; O(slots).

    Raises:
        ValueError: the table is invalid; the message names the fault.
    """
    slots = topology.slot_count
    copies = _copies(topology)
    if not topology.owners or len(topology.owners) % (2 * slots):
        raise ValueError(f"{len(topology.owners)} bytes are not a table of owners of {slots} slots")
    columns = _columns(topology)
    active = {node.seat for node in topology.nodes if node.is_active}
    others = {node.seat for node in topology.nodes} | {0}
    if 0 in active or len(others) <= sum(node.seat > 0 for node in topology.nodes):
        raise ValueError("an active node has no seat, or two nodes have the same seat")
    if len(columns) < copies or not active.issuperset(chain(*columns[:copies])):
        raise ValueError(f"a slot does not have {copies} active owners")
    if not others.issuperset(chain(*columns)):
        raise ValueError("a slot has an owner that is not a member")
    if any(len(set(row)) < copies for row in zip(*columns[:copies], strict=True)):
        raise ValueError("a slot has the same owner twice")


def _copies(topology: Topology) -> int:
    return min(topology.replicas, sum(node.is_active for node in topology.nodes))


def _rows(topology: Topology) -> list[tuple[Seat, ...]]:
    return [*zip(*_columns(topology), strict=True)]


def _columns(topology: Topology) -> list[tuple[Seat, ...]]:
    """Return one tuple per replica rank: tuple i has the i-th owner of every slot.

    An owner is given by its seat, the small number that stands for a node in `Topology.owners`.
    """
    seats = struct.unpack(f"<{len(topology.owners) // 2}H", topology.owners)
    width = len(seats) // topology.slot_count
    return [seats[place::width] for place in range(width)]


def _with_seats(nodes: tuple[Node, ...]) -> tuple[Node, ...]:
    """Return the nodes, with the lowest free seat assigned to each active node that has none.

    A seat is the small number that stands for a node in the table of slot owners.
    """
    taken = {node.seat for node in nodes}
    free = (seat for seat in range(1, len(nodes) + 1) if seat not in taken)
    return tuple(
        msgspec.structs.replace(node, seat=next(free)) if node.is_active and not node.seat else node
        for node in nodes
    )
