"""A private network for nodes, in which single nodes can be cut off.

Each node gets a network namespace. A further namespace has the bridge that connects them, and the
thread that uses `Namespaces` moves there, so that it reaches the nodes. The host's network never
changes. The namespaces have no names: the kernel removes each one when no file descriptor or
process refers to it, also after this process was killed.

To cut a node off, its bridge port stops forwarding: packets vanish, and no connection is closed. To
lose only the packets from one node to another, the sender's neighbour table gets a hardware address
that does not exist. All this needs root, iproute2 and util-linux; see `available`.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cache
from pathlib import Path
from typing import Final, Self

from kvstore.cli.local.local_cluster import LocalCluster, LocalNode

SUBNET: Final = "198.18.77"
"""The first three parts of all addresses. They are reserved for benchmarks (RFC 2544)."""
HOST_PART: Final = 10
"""Node n has the address ``SUBNET.(HOST_PART + n)``. The bridge has ``SUBNET.1``."""
MOVED: Final = 100
"""How much higher the address of a node is after it has moved."""

BRIDGE: Final = "bridge0"
NODE_DEVICE: Final = "eth0"
"""The device in a node's namespace. Its other end is a port of the bridge; see `bridge_port`."""

UNUSED_HARDWARE_ADDRESS: Final = "02:00:00:00:00:00"
SLOW: Final = ("netem delay 30ms 15ms", "tbf rate 2mbit burst 16kb latency 300ms")
"""Ways to slow a link down. The first one that the kernel supports is used."""


_previous: list[Path] = []
"""The namespace in which each open `Namespaces` was entered. The first one is the host's."""


@cache
def available() -> bool:
    """Whether this process can create network namespaces."""
    if not all(map(shutil.which, ("ip", "bridge", "nsenter", "unshare"))) or os.geteuid() != 0:
        return False
    tried = subprocess.run(["unshare", "--net", "true"], capture_output=True, check=False)
    return tried.returncode == 0


def bridge_port(number: int) -> str:
    """Return the name of the device that connects a node to the bridge."""
    return f"node{number}"


@contextmanager
def host_network() -> Iterator[None]:
    """Run a block in the host's network, also inside `Namespaces`."""
    if not _previous:
        yield
        return
    with _current_namespace() as inside:
        _move_thread(_previous[0])
        try:
            yield
        finally:
            _move_thread(inside)


class Namespaces:
    """A context manager that makes a network for `count` nodes, and moves this thread into it.

    Inside the block, the thread reaches the nodes and has a loopback device of its own, but does
    not reach the host's network. The same holds for the threads and processes that it starts, which
    should end with the block. Threads and sockets that existed before stay in the host's network.
    """

    outside: Path
    """The namespace that the thread has left, as a file for ``nsenter --net``."""

    def __init__(self, count: int) -> None:
        self._numbers = range(1, count + 1)
        self._moved: set[int] = set()

    def __enter__(self) -> Self:
        with ExitStack() as exits:
            self.outside = exits.enter_context(_current_namespace())
            exits.callback(_move_thread, self.outside)
            _previous.append(self.outside)
            exits.callback(_previous.pop)
            self._of_nodes = {n: exits.enter_context(_new_namespace()) for n in self._numbers}
            self._of_bridge = exits.enter_context(_new_namespace())
            self.run("ip link set lo up")
            self.run(f"ip link add name {BRIDGE} up type bridge")
            self.run(f"ip address add {SUBNET}.1/24 dev {BRIDGE}")
            for number in self._numbers:
                self._connect(number)
            self._exits = exits.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._exits.close()

    def prefix(self, node: int | None) -> list[str]:
        """Return the prefix that runs a command in a node's namespace; None is the bridge's."""
        return ["nsenter", f"--net={self._of_bridge if node is None else self._of_nodes[node]}"]

    def run(self, command: str, *, node: int | None = None, check: bool = True) -> bool:
        """Run a command in the namespace of the bridge or of a node; return whether it succeeded.

        Raises:
            OSError: The command failed, and `check` is true.
        """
        words = [*self.prefix(node), *command.split()]
        done = subprocess.run(words, capture_output=True, text=True, check=False)
        if check and done.returncode != 0:
            raise OSError(f"`{command}` failed: {done.stderr.strip()}")
        return done.returncode == 0

    def place(self, cluster: LocalCluster) -> None:
        """Put the nodes of a cluster into namespaces, before they are started."""
        for number, node in zip(self._numbers, cluster.nodes, strict=False):
            self.place_node(node, number)

    def place_node(self, node: LocalNode, number: int) -> None:
        """Put one node into a namespace, before it is started."""
        node.host = self.host(number)
        node.prefix = self.prefix(number)

    def move(self, number: int) -> None:
        """Give a node another address; call `place_node` before it is started there."""
        self.run(f"ip address del {self.host(number)}/24 dev {NODE_DEVICE}", node=number)
        self._moved ^= {number}
        self.run(f"ip address add {self.host(number)}/24 dev {NODE_DEVICE}", node=number)

    def host(self, number: int, *, moved: bool | None = None) -> str:
        """The address of a node: that of now, or the one before or after it moves."""
        is_moved = number in self._moved if moved is None else moved
        return f"{SUBNET}.{HOST_PART + number + is_moved * MOVED}"

    def cut(self, number: int) -> None:
        """Cut a node off: no packet leaves or reaches it."""
        self.run(f"bridge link set dev {bridge_port(number)} state 0")

    def heal(self, number: int) -> None:
        """Undo `cut`."""
        self.run(f"bridge link set dev {bridge_port(number)} state 3")

    def drop(self, sender: int, receiver: int) -> None:
        """Drop all packets from one node to another, but none in the other direction."""
        entry = f"{self.host(receiver)} lladdr {UNUSED_HARDWARE_ADDRESS} nud permanent"
        self.run(f"ip neigh replace {entry} dev {NODE_DEVICE}", node=sender)

    def stop_dropping(self, sender: int, receiver: int) -> None:
        """Undo `drop`."""
        self.run(f"ip neigh del {self.host(receiver)} dev {NODE_DEVICE}", node=sender, check=False)

    def slow(self, number: int) -> None:
        """Delay all packets to this node."""
        for way in SLOW:
            if self.run(f"tc qdisc replace dev {bridge_port(number)} root {way}", check=False):
                return

    def remove_delay(self, number: int) -> None:
        """Undo `slow`."""
        self.run(f"tc qdisc del dev {bridge_port(number)} root", check=False)

    def _connect(self, number: int) -> None:
        peer = f"peer name {NODE_DEVICE} netns {self._of_nodes[number]}"
        self.run(f"ip link add name {bridge_port(number)} up master {BRIDGE} type veth {peer}")
        self.run(f"ip address add {self.host(number)}/24 dev {NODE_DEVICE}", node=number)
        self.run(f"ip link set {NODE_DEVICE} up", node=number)
        self.run("ip link set lo up", node=number)


@contextmanager
def _current_namespace() -> Iterator[Path]:
    """Keep this thread's namespace alive, and yield a path to it that other processes can open."""
    with Path("/proc/thread-self/ns/net").open("rb") as file:
        yield Path("/proc/self/fd").resolve() / str(file.fileno())


@contextmanager
def _new_namespace() -> Iterator[Path]:
    """Move this thread into a new namespace, and yield the path to it."""
    os.unshare(os.CLONE_NEWNET)
    with _current_namespace() as namespace:
        yield namespace


def _move_thread(namespace: Path) -> None:
    with namespace.open("rb") as file:
        os.setns(file, os.CLONE_NEWNET)
