"""A secure cluster on machines of its own, for `tests.bench.faults.routines`.

Each node has a network namespace. The last founder has a small disk, which can be filled. Any node
can run another release, or see a wrong clock. Only what is made here is changed: the namespaces, a
file system in memory, and the clock that one process sees. It needs root.
"""

import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final, Self

from kvstore.cli.local.local_cluster import LocalNode
from kvstore.errors import SetupError, Unavailable
from tests.bench.faults.scenarios import BACK_TIMEOUT_S, POLL_S, wait_back
from tests.nemesis.altered_node import NOTHING, set_offset
from tests.support import secure_cluster
from tests.support.earlier_release import running_from
from tests.support.local_clusters import NODES, new_cluster, stop
from tests.support.network_namespaces import Namespaces

PLACES: Final = NODES + 1
DISK: Final = "1g"
RESERVE_BYTES: Final = 128 << 20
STATUS_TIMEOUT_S: Final = 3.0
"""A node that cannot reach another one waits almost a second for it before it gives the status."""


class Site:
    """The cluster, as a context manager that enters when all nodes serve.

    Args:
        directory: For data, logs and certificates.
        slot_count: The number of slots.
        release: The source of the release that the nodes run at first; None for this one.
    """

    def __init__(self, directory: Path, slot_count: int, release: Path | None = None) -> None:
        settings = ("--slot-count", str(slot_count), "--disk-reserve-bytes", str(RESERVE_BYTES))
        self.cluster = new_cluster(directory / "nodes", *settings, more=1)
        self.network = Namespaces(PLACES)
        self.certs = self.cluster.directory / "certs"
        self._clock = directory / "clock"
        self._small = self.cluster.nodes[-1].directory
        self._release = release
        self._exits = ExitStack()

    def __enter__(self) -> Self:
        try:
            self._exits.enter_context(self.network)
            self._small.mkdir()
            _run("mount", "-t", "tmpfs", "-o", f"size={DISK}", "none", str(self._small))
            self._exits.callback(_run, "umount", "--lazy", str(self._small))
            self._exits.callback(stop, self.cluster)
            self.set_clock(0)
            for node in self.cluster.nodes:
                self.install(node, self._release)
            places = range(1, PLACES + 1)
            hosts = [self.network.host(n, moved=moved) for n in places for moved in (False, True)]
            secure_cluster.start(self.cluster, tls=True, more_hosts=hosts)
            wait_back(self.cluster)
        except BaseException:
            self._exits.close()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._exits.close()

    @property
    def url(self) -> str:
        """The URL for clients, with the addresses of the nodes before and after they move."""
        url = self.cluster.url
        for number, node in enumerate(self.cluster.nodes, 1):
            moved = f"{self.network.host(number, moved=True)}:{node.port}"
            url = url.replace(node.address, f"{node.address},{moved}")
        return url

    def kvstore(self, *arguments: str) -> str:
        """Run a `kvstore` command on the cluster as an operator does, and return its output."""
        return secure_cluster.run(*arguments, "--url", self.cluster.url)

    def until(self, wanted: str, *arguments: str) -> str:
        """Repeat a `kvstore` command until it says this, be it as an error; return what it says."""

        def ask() -> str:
            try:
                said = self.kvstore(*arguments)
            except SetupError as error:
                said = str(error)
            return said if wanted in said else ""

        return _wait(ask, f"kvstore {' '.join(arguments)} says {wanted!r}")

    def places(self) -> dict[str, tuple[str, float]]:
        """Return the zone and the weight of each node."""
        topology = self.cluster.nodes[0].fetch("/v1/cluster/topology", BACK_TIMEOUT_S)
        return {node["name"]: (node["zone"], node["weight"]) for node in topology["nodes"]}

    def hosts(self) -> list[str]:
        """Return the nodes as the bootstrap script notes them."""
        return [f"{node.address}:{node.http_port}" for node in self.cluster.nodes]

    def check_script(self, noted: list[str]) -> None:
        """Check that the bootstrap script finds all nodes well, although its list is old."""
        (self.cluster.directory / "hosts").write_text("\n".join(noted))
        program = shlex.join([sys.executable, "-m", "kvstore"])
        options = ["--dir", str(self.cluster.directory), "--kvstore", program, "--ssh", "false"]
        command = [sys.executable, "-m", "scripts.bootstrap", *options, "--dry-run"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        found = re.findall(r"^(n\d) is already running on (.*)", done.stdout, re.MULTILINE)
        assert found == [(node.name, node.address) for node in self.cluster.nodes], done

    def wait_problem(self, kind: str) -> str:
        """Wait until the status names a problem of this kind, and return its cause."""

        def look() -> str:
            for node in self.cluster.nodes:
                status = node.fetch("/v1/cluster", STATUS_TIMEOUT_S)
                for problem in status["diagnosis"] if status else []:
                    if problem["kind"] == kind:
                        return str(problem["cause"])
            return ""

        return _wait(look, f"the status names a problem of the kind {kind}")

    # -- machines --------------------------------------------------------------------------------

    def install(self, node: LocalNode, release: Path | None = None) -> None:
        """Let a node run another release, or this one, from its next start on."""
        node.credentials = self.cluster.nodes[0].credentials
        self.network.place_node(node, int(node.name[1:]))
        if release is not None:
            node.prefix += running_from(release)
        elif node is self.cluster.nodes[1]:
            shim = [sys.executable, "-m", "tests.nemesis.altered_node"]
            node.prefix += [*shim, str(self._clock), NOTHING, NOTHING]

    def set_clock(self, offset_ms: int) -> None:
        """Move the clock that the second node sees, if it runs this release."""
        set_offset(self._clock, offset_ms)

    def resize_disk(self, size: str) -> None:
        """Give the small disk another size, such as ``50g``. Only its files take memory."""
        _run("mount", "-o", f"remount,size={size}", str(self._small))

    def fill_disk(self, free_bytes: int) -> Path:
        """Leave only so much space on the small disk; return the file that takes the rest."""
        found = os.statvfs(self._small)
        ballast = self._small / "lost+found"
        with ballast.open("wb") as file, suppress(OSError):
            os.posix_fallocate(file.fileno(), 0, found.f_bavail * found.f_frsize - free_bytes)
        return ballast


def _wait(ask: Callable[[], str], what: str) -> str:
    """Repeat a question until its answer is not empty.

    Raises:
        Unavailable: This takes more than two minutes.
    """
    deadline = time.monotonic() + BACK_TIMEOUT_S
    while not (answer := ask()):
        if time.monotonic() > deadline:
            raise Unavailable(f"after {BACK_TIMEOUT_S:g} s this has not come: {what}")
        time.sleep(POLL_S)
    return answer


def _run(*command: str) -> None:
    subprocess.run(command, check=True)
