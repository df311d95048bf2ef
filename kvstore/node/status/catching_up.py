"""Decides whether a node has caught up, so that a rollout may stop the next one.

Only the primary of a slot knows whether a copy is behind (`status.lag`). A node has caught up once
the primaries of all its slots have confirmed that. It then stays so until one of them reports the
opposite. A missing report changes nothing, because one frozen node would fail all others' probes.

A probe reaches only the first node of ``--processes``, so ``n1`` also answers for ``n1.1``.
The reasons name no node, because a probe needs no token.
"""

import re
from collections.abc import Mapping
from typing import Final

from kvstore.cluster.topology.document import Node, Topology
from kvstore.cluster.topology.system_slot import owners
from kvstore.node.status.held_slots import numbers_in
from kvstore.node.status.node_report import NodeReport

UNCONFIRMED: Final = "the primaries of some of this node's slots have not reported"
STARTING: Final = "a process of this node does not serve"
BEHIND: Final = "some of this node's copies are behind their primaries"
REPLACING: Final = "this node is still receiving the copies of a lost node"


def why_not_caught_up(
    name: str, topology: Topology, reports: Mapping[str, NodeReport], *, was_caught_up: bool
) -> str:
    """Return why the node ``name`` has not caught up, or "" if it has.

    ``reports`` has the reports of the nodes that have just answered, by name.
    """
    processes = _processes_of(name, topology)
    if was_caught_up:
        lagging = {lagger for report in reports.values() for lagger in report.catching_up}
        return BEHIND if any(node.name in lagging for node in processes) else ""
    reasons = (_why_unconfirmed(node, topology, reports) for node in processes)
    return next(filter(None, reasons), "")


def _processes_of(name: str, topology: Topology) -> list[Node]:
    machines = {node.machine for node in topology.nodes if node.name == name}
    names = re.compile(rf"{re.escape(name)}(\.[0-9]+)?")
    return [n for n in topology.nodes if n.machine in machines and names.fullmatch(n.name)]


def _why_unconfirmed(node: Node, topology: Topology, reports: Mapping[str, NodeReport]) -> str:
    own = reports.get(node.name)
    if own is None or own.slots is None:
        return STARTING
    assigned = {slot for slot, nodes in enumerate(owners(topology)) if node.id in nodes}
    unreported = (assigned | _numbers(own.slots.held or b"")) - {topology.system_slot}
    for report in reports.values():
        if report.slots is not None:
            unreported -= _numbers(report.slots.served)
    if unreported:
        return UNCONFIRMED
    groups = [group for report in reports.values() for group in report.members or ()]
    if any(node.id in group.behind for group in groups):
        return BEHIND
    # An additional node need not wait for its share, because those slots have all their copies.
    members = {member for group in groups for nodes in group.sets for member in nodes}
    has_lost_member = any(topology.node(member) is None for member in members)
    received = sum(group.slots for group in groups if all(node.id in nodes for nodes in group.sets))
    return REPLACING if has_lost_member and received < len(assigned) else ""


def _numbers(bits: bytes) -> set[int]:
    return set(numbers_in(int.from_bytes(bits, "little")))
