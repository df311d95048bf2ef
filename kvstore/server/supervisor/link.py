"""The link between a node's process and its supervisor: the process's stdin and stdout.

The supervisor never writes to stdin, so a read returns only when the supervisor has died. The
process then exits at once, like a single node that was killed. That frees its ports and its
directory for the next supervisor.

On stdout the process writes a line each second, which is a `Membership` in JSON. These lines are
also its heartbeat. The line ``null`` says that the node is starting, which may take any time.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from typing import Final

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.topology.document import Topology
from kvstore.system.signals import KILL, die_with_parent

SUPERVISED_VARIABLE: Final = "RINGKV_SUPERVISED"
"""The environment variable that tells a process that a supervisor has started it."""

HEARTBEAT_S: Final = 1.0

_STDIN: Final = 0
_STDOUT: Final = 1


class Membership(msgspec.Struct, frozen=True):
    """A node's cluster membership, which it reports to its supervisor as a heartbeat."""

    is_member: bool
    zone: str = ""
    weight: float = 0.0
    replaceable: tuple[str, ...] = ()
    """The names of the members that ``--replace NAME`` matches: ``NAME`` and any ``NAME.i``."""
    is_stray: bool = False
    """Whether the directory holds another cluster than the one to join, so no process may run."""


def is_supervised() -> bool:
    """Whether a supervisor has started this process."""
    return SUPERVISED_VARIABLE in os.environ


def attach() -> None:
    """Arrange for this process to exit if its supervisor dies, and report that it is starting.

    A node that restarts itself to rebuild its store calls this again.
    """

    def end_with_stdin() -> None:
        os.read(_STDIN, 1)
        os._exit(128 + KILL)

    die_with_parent()  # the thread cannot run while the process is frozen
    threading.Thread(target=end_with_stdin, name="supervisor", daemon=True).start()
    _write(None)


async def report_membership(me: NodeId, topology: Callable[[], Topology], replaces: str) -> None:
    """Send the node's `Membership` to the supervisor every second, if there is a supervisor.

    Args:
        me: This node's member id.
        topology: Returns the current topology.
        replaces: The name of the node or machine that this one replaces; empty if none.
    """
    while is_supervised():
        # In a thread, because a frozen supervisor must not block the node.
        await asyncio.to_thread(_write, _membership(me, topology(), replaces))
        await asyncio.sleep(HEARTBEAT_S)


def report_stray_cluster() -> None:
    """Tell the supervisor that this node has refused its data directory (`StrayCluster`)."""
    _write(Membership(is_member=False, is_stray=True))


def _membership(me: NodeId, topology: Topology, replaces: str) -> Membership:
    listed = topology.node(me)
    if listed is None:
        return Membership(is_member=False)
    names = (node.name for node in topology.nodes) if replaces else ()
    replaceable = tuple(name for name in names if replaces in (name, name.rpartition(".")[0]))
    return Membership(
        is_member=True, zone=listed.zone, weight=listed.weight, replaceable=replaceable
    )


def _write(membership: Membership | None) -> None:
    os.write(_STDOUT, msgspec.json.encode(membership) + b"\n")


def read_line(line: bytes) -> Membership | None:
    """Decode a heartbeat line from a process's stdout; None if the node is still starting.

    Raises:
        msgspec.DecodeError: something else has written the line, such as a library.
    """
    membership: Membership | None = msgspec.json.decode(line, type=Membership | None)
    return membership
