"""What follows from ``-- --processes N``: further nodes, their ports, and the number of slots."""

import json
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import combinations
from typing import Final

from kvstore.common.setting_values import AUTO_PROCESSES_MAX, auto_processes
from kvstore.system.resources import usable_cpus
from scripts.bootstrap.machines import Machines
from scripts.bootstrap.options import Node, Options, UsageError, serve_option

SLOT_COUNTS: Final = (256, 1_024, 4_096, 16_384)
"""The choices of docs/operate/placement.md. The first is the default of a node."""

SLOTS_PER_NODE_MIN: Final = 10


def recorded(node: Node, record: str) -> list[Node]:
    """Return a node with its further processes, by the file ``PROCESSES`` of its data directory."""
    count = json.loads(record)["count"] if record else 1
    return [node.with_process(number) for number in range(count)]


def serving(node: Node, record: str) -> list[Node]:
    """Like `recorded`, but without the further processes that have left the cluster."""
    left = json.loads(record)["left"] if record else []
    return [each for each in recorded(node, record) if each == node or each.process not in left]


def absent(options: Options, node: Node, record: str, members: Sequence[str]) -> dict[str, str]:
    """Return the processes that a ready machine lacks: for each name, why, and what to do.

    ``members`` has the names of the machine's further processes that the cluster lists.
    """
    reasons = {}
    for name in members:
        reasons[name] = f"it is still a member. Raise --processes, or run `kvstore leave {name}`"
    given = serve_option(options.serve_options, "--processes")
    for each in map(node.with_process, range(int(given) if given.isdecimal() else 0)):
        reasons[each.name] = (
            f"{node.name} was already running with fewer processes. Stop it, or all nodes with "
            "--stop, and run this again"
        )
    for each in recorded(node, record):
        reasons[each.name] = f"it has left the cluster. To bring it back: --replace {each.name}"
    for each in serving(node, record):
        del reasons[each.name]
    return reasons


def founding_slot_count(options: Options, nodes: Sequence[Node]) -> int | None:
    """Return the slots for a new cluster; None if they are given, or the default is enough."""
    if serve_option(options.serve_options, "--slot-count"):
        return None
    most = AUTO_PROCESSES_MAX if options.processes == "auto" else int(options.processes)
    if most * len(nodes) * SLOTS_PER_NODE_MIN <= SLOT_COUNTS[0]:
        return None  # without asking the machines
    with ThreadPoolExecutor(8) as pool:
        needed = SLOTS_PER_NODE_MIN * sum(pool.map(lambda node: _count(options, node), nodes))
    count = next((count for count in SLOT_COUNTS if count >= needed), SLOT_COUNTS[-1])
    return count if count > SLOT_COUNTS[0] else None


def check_none_dropped(options: Options, further: Sequence[str]) -> None:
    """Refuse a lower number with which the nodes would not start again.

    ``further`` has the names of the members that ``--processes`` runs, such as ``n1.2``.
    """
    given = serve_option(options.serve_options, "--processes")
    if not given.isdecimal():
        return
    if dropped := [name for name in further if int(name.rpartition(".")[2]) >= int(given)]:
        raise UsageError(
            f"with --processes {given}, these members would not run: {', '.join(dropped)}. First "
            f"remove each of them from the cluster: kvstore leave {dropped[0]}"
        )


def check_ports_apart(options: Options, nodes: Sequence[Node]) -> None:
    """Refuse nodes on one host whose further processes would take each other's ports."""
    for one, other in combinations(nodes, 2):
        if one.host != other.host:
            continue
        count = _count(options, one)
        ports = ((a, b) for a in (one.port, one.http_port) for b in (other.port, other.http_port))
        if any(abs(a - b) < count for a, b in ports):
            raise UsageError(
                f"with {count} processes each, {one.name} and {other.name} would use the same "
                f"ports of {one.host}: give them different hosts, or ports that are {count} apart"
            )


def _count(options: Options, node: Node) -> int:
    """Return how many processes a node will have at its first start."""
    if options.processes != "auto":
        return int(options.processes)
    machines = Machines(options)
    if not machines.is_remote(node):
        return auto_processes(usable_cpus())
    return auto_processes(int(machines.ssh(node, "getconf _NPROCESSORS_ONLN")))
