"""The cluster under test: five node processes, and faults of their networks, disks and clocks.

With root and `ip`, each node has its own network namespace. Otherwise all nodes listen on loopback
and reach each other through proxies (`tests.nemesis.proxies`); clients connect to the nodes
directly then. The last founder keeps its data on a small file system, which a fault can fill. The
wall clock of each node can be changed (`tests.nemesis.altered_node`). On exit, the arena kills the
processes and removes the namespaces and mounts.

With a load balancer for the HTTP clients, the nodes use TLS, because the files of `deploy/` do.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final, Self

import kvstore
from kvstore.cli.local.local_cluster import HOST, LocalNode
from kvstore.node.indexer import PAGES_TO_START
from tests.nemesis.altered_node import NOTHING, set_offset
from tests.nemesis.damage import DamageReports
from tests.nemesis.proxies import Proxies
from tests.support import network_namespaces, secure_cluster
from tests.support.load_balancer import load_balancer
from tests.support.local_clusters import new_cluster
from tests.support.network_namespaces import Namespaces

FOUNDERS: Final = 5
PLACES: Final = 7
"""The number of namespaces and ports: for the founders and for nodes that join later."""

SLOT_COUNT: Final = 256
SMALL_DISK: Final = "768m"
RESERVE_BYTES: Final = 128 << 20
POLL_S: Final = 0.1
FETCH_S: Final = 5.0
SETTINGS: Final = (
    *("--scrub-bytes-per-s", "4MiB", "--disk-reserve-bytes", str(RESERVE_BYTES)),
    *("--log-format", "text", "--key-log-bytes", "2MiB"),
)


def fetch(node: LocalNode, path: str) -> Any:
    """Fetch a JSON document from a node; return None if the node does not answer in time."""
    return node.fetch(path, FETCH_S)


class Arena:
    """The cluster, as a context manager that enters when all nodes are ready."""

    def __init__(
        self,
        directory: Path,
        plant: str = NOTHING,
        *,
        with_proxies: bool = False,
        balancer: str | None = None,
        balancer_file: Path | None = None,
    ) -> None:
        self._balancer = balancer
        self._balancer_file = balancer_file
        self._plant = plant
        self.directory = directory
        self.cluster = new_cluster(
            *(directory / "nodes", "--slot-count", str(SLOT_COUNT), *SETTINGS),
            *([] if balancer else ["--insecure"]),
            nodes=FOUNDERS,
            more=PLACES - FOUNDERS,
        )
        first = self.cluster.nodes[0].port
        self.links: Namespaces | Proxies
        """The network, which has a method for each network fault."""
        if with_proxies or not network_namespaces.available():
            self.links = Proxies([*range(first, first + PLACES)])
        else:
            self.links = Namespaces(PLACES)
        self.small = self.cluster.nodes[-1]
        """The node whose disk can be filled, if `has_small_disk`."""
        self.has_small_disk = False
        self.damage = DamageReports(directory / "nodes")
        self.http_addresses: list[str] = []
        """The HTTP addresses of the founders, or that of their load balancer."""
        self.load_balancer_certs = directory / "nodes/certs/client" if balancer else None
        self._exits = ExitStack()

    def __enter__(self) -> Self:
        try:
            self._exits.enter_context(self.links)
            for number, node in enumerate(self.cluster.nodes, 1):
                self._place(node, number)
            self._mount()
            self._exits.callback(self.kill)
            secure_cluster.start(self.cluster, tls=bool(self._balancer), more_hosts=[HOST])
            self.http_addresses = [f"{node.host}:{node.http_port}" for node in self.nodes]
            if self._balancer:
                running = load_balancer(self._balancer, self.cluster, self._balancer_file)
                self.http_addresses = [f"{HOST}:{self._exits.enter_context(running)}"]
        except BaseException:
            self._exits.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    def kill(self) -> None:
        """Kill all node processes."""
        for node in self.nodes:
            node.signal(signal.SIGKILL)
        for node in self.nodes:
            if node.process is not None:
                node.process.wait()

    @property
    def nodes(self) -> list[LocalNode]:
        """The current nodes of the cluster."""
        return self.cluster.nodes

    def number(self, node: LocalNode) -> int:
        """Return the number of a node's namespace or port, from 1."""
        return int(node.name[1:])

    # -- nodes -------------------------------------------------------------------------------

    def start(self, node: LocalNode) -> None:
        """Start a killed node with its present data."""
        self.end(node)
        self.cluster.start_node(node)

    def end(self, node: LocalNode) -> None:
        """Kill a node with SIGKILL and wait for its exit."""
        node.signal(signal.SIGKILL)
        if node.process is not None:
            node.process.wait()

    def wipe(self, node: LocalNode) -> None:
        """Delete all data of a killed node."""
        for path in node.directory.iterdir():
            shutil.rmtree(path) if path.is_dir() else path.unlink()

    def replace(self, node: LocalNode, by: LocalNode) -> None:
        """Start a killed node without data, as a replacement of itself."""
        self.end(node)
        node.start(["--join", by.address, "--replace", node.name], [*SETTINGS, "--insecure"])

    def add(self) -> LocalNode:
        """Start another node, which joins the cluster."""
        last, number = self.nodes[FOUNDERS - 1], len(self.nodes) + 1
        step = number - FOUNDERS
        directory = self.directory / "nodes" / f"n{number}"
        node = LocalNode(f"n{number}", last.port + step, last.http_port + step, directory)
        self._place(node, number)
        self.nodes.append(node)
        self.cluster.start_node(node)
        return node

    def remove(self, node: LocalNode) -> None:
        """Kill a node that has left the cluster, and delete its data."""
        self.end(node)
        self.nodes.remove(node)
        shutil.rmtree(node.directory)

    def set_clock(self, node: LocalNode, offset_ms: int) -> None:
        """Set the offset of a node's wall clock."""
        set_offset(self._clock_file(node), offset_ms)

    def fill_disk(self, free_bytes: int) -> None:
        """Fill the small disk until only `free_bytes` are free."""
        found = os.statvfs(self.small.directory)
        excess = found.f_bavail * found.f_frsize - free_bytes
        with suppress(OSError), self._ballast.open("ab") as stream:
            while excess > 0:
                stream.write(bytes(min(excess, 1 << 20)))
                excess -= 1 << 20

    def empty_disk(self) -> None:
        """Delete the file that fills the small disk."""
        self._ballast.unlink(missing_ok=True)

    # -- state of the cluster ----------------------------------------------------------------

    def wait_ready(self, node: LocalNode, seconds: float) -> bool:
        """Wait until a node is ready; return False if it exits or is not ready in time."""
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            if fetch(node, "/health/ready") is not None:
                return True
            if node.process is None or node.process.poll() is not None:
                return False
            time.sleep(POLL_S)
        return False

    def unwell(self) -> str:
        """Return why the cluster is not healthy, or an empty string if it is."""
        names = {node.name for node in self.nodes}
        for node in self.nodes:
            cluster, figures = fetch(node, "/v1/cluster"), fetch(node, "/v1/cluster/node")
            if cluster is None or figures is None:
                return f"{node.name} does not answer"
            states = {n["name"]: n["state"] for n in cluster["nodes"]}
            if states.keys() != names or not set(states.values()) <= {"alive", "suspect"}:
                return f"{node.name} sees {states}"
            if not figures["ready"]:
                return f"{node.name}: {figures['not_ready_reason']}"
            if figures["damaged_copies"] or figures["slots_moving"]:
                return (
                    f"{node.name}: {figures['damaged_copies']} damaged copies, "
                    f"{figures['slots_moving']} slots moving"
                )
        return ""

    def difference(self) -> str:
        """Return a slot whose replicas differ from its primary, or an empty string."""
        places: dict[int, dict[str, Any]] = {}
        for node in self.nodes:
            answer = fetch(node, f"/v1/cluster/slots?from=0&limit={SLOT_COUNT}")
            if answer is None:
                return f"{node.name} does not answer"
            for slot in answer["slots"]:
                places.setdefault(slot["slot"], {})[node.name] = slot
        for number, answers in places.items():
            primaries = [name for name, slot in answers.items() if slot["role"] == "primary"]
            if len(primaries) != 1:
                return f"slot {number} has the primaries {primaries}"
            lead = answers[primaries[0]]
            members = {name: answers.get(name, {}) for name in lead["members"]}
            stands = {(slot.get("ballot"), slot.get("sequence")) for slot in members.values()}
            if lead["learners"] or stands != {(lead["ballot"], lead["committed"])}:
                return f"slot {number}: {members}"
        return ""

    def index_states(self) -> list[str]:
        """Return the state of the ordered index of each node that answers."""
        answers = [fetch(node, "/v1/cluster/node") for node in self.nodes]
        return [figures["ordered_index"] for figures in answers if figures]

    def start_indexes(self) -> None:
        """Read sorted pages until each node has started its ordered index."""
        with kvstore.connect(self.cluster.url) as db:
            while "unused" in self.index_states():
                for _ in range(PAGES_TO_START // 4):
                    db.scan_page("absent", ordered=True)

    def scrubs(self) -> dict[str, int]:
        """Return the number of full scrubs of each node that answers."""
        answers = {node.name: fetch(node, "/v1/cluster/node") for node in self.nodes}
        return {name: figures["scrub_passes_total"] for name, figures in answers.items() if figures}

    def uncompared(self, before: dict[str, int]) -> str:
        """Return a node without two scrubs since `before`; the first may have started earlier.

        A node that `before` lacks is added to it when it answers.
        """
        now = self.scrubs()
        for node in self.nodes:
            passes = now.get(node.name)
            if passes is None or passes < before.setdefault(node.name, passes) + 2:
                return f"{node.name} has not compared the copies of its slots"
        return ""

    def wait_for(self, question: Any, seconds: float) -> str:
        """Repeat a check until it returns an empty string; return its last result."""
        deadline = time.monotonic() + seconds
        while (wrong := question()) and time.monotonic() < deadline:
            time.sleep(POLL_S)
        return str(wrong)

    # -- setup -------------------------------------------------------------------------------

    @property
    def _ballast(self) -> Path:
        return self.small.directory / "lost+found"

    def _clock_file(self, node: LocalNode) -> Path:
        return self.directory / f"{node.name}.clock"

    def _place(self, node: LocalNode, number: int) -> None:
        """Prepare the network and the clock of a node."""
        set_offset(self._clock_file(node), 0)
        links = NOTHING
        if isinstance(self.links, Proxies):
            file = self.directory / f"{node.name}.links"
            self.links.write_map(file, number)
            links = str(file)
        else:
            self.links.place_node(node, number)
        altered = [
            sys.executable,
            "-m",
            "tests.nemesis.altered_node",
            str(self._clock_file(node)),
            self._plant,
            links,
        ]
        node.prefix = [*node.prefix, *altered]

    def _mount(self) -> None:
        """Mount the small disk of the last founder, if this process is root."""
        where = self.small.directory
        where.mkdir()
        if os.geteuid() != 0:
            return
        command = ["mount", "-t", "tmpfs", "-o", f"size={SMALL_DISK}", "none", str(where)]
        self.has_small_disk = subprocess.run(command, check=False).returncode == 0
        if self.has_small_disk:
            self._exits.callback(subprocess.run, ["umount", "--lazy", str(where)], check=False)
