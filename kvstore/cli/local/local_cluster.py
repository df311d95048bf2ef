"""A cluster of node processes on this machine.

Each node has a data directory ``n1``, ``n2``, ... and a log file beside it. All nodes are started
as founders with the same list of addresses, so a restart continues the cluster of the last run.
"""

import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote
from zipfile import is_zipfile

from kvstore.cli.output import ExitStatus
from kvstore.client.credentials import NO_CREDENTIALS
from kvstore.common.units import counted
from kvstore.errors import SetupError, Unavailable
from kvstore.server.settings import NEW_CLUSTER_VARIABLE
from kvstore.storage.installed import require_engine
from kvstore.system.paths import is_dir
from kvstore.system.signals import FREEZE, KILL, THAW, send_signal
from kvstore.system.sockets import reuse_address

HOST: Final = "127.0.0.1"
NODES_MAX: Final = 32
STOP_TIMEOUT_S: Final = 10.0
POLL_S: Final = 0.05
LOG_LINES_SHOWN: Final = 5
HTTP_TIMEOUT_S: Final = 1.0

MEMBERS_TIMEOUT_S: Final = 30.0
"""Timeout for fetching the member list, which decides how a node enters the cluster.

It is long because a busy machine may answer slowly.
"""


class LocalNode:
    """One node of a local cluster, run as a subprocess.

    Attributes:
        host: The node's IP address or host name. It can be changed before the node is started.
        prefix: A command that is put in front of the node's command line, for example to run the
            node in a network namespace. It can be changed before the node is started.
        variables: Further environment variables of the node's process.
        credentials: The access token and TLS certificates with which `url` and `open` reach the
            node. By default there are none.
    """

    def __init__(self, name: str, port: int, http_port: int, directory: Path) -> None:
        self.name = name
        self.host = HOST
        self.prefix: list[str] = []
        self.variables: dict[str, str] = {}
        self.credentials = NO_CREDENTIALS
        self.port = port
        self.http_port = http_port
        self.directory = directory
        self.process: subprocess.Popen[bytes] | None = None
        self.frozen = False

    @property
    def address(self) -> str:
        """Where other nodes and clients reach the node."""
        return f"{self.host}:{self.port}"

    @property
    def url(self) -> str:
        """The URL with which a client contacts this node first."""
        return _url([self])

    @property
    def log_path(self) -> Path:
        """The node's log file."""
        return self.directory.with_suffix(".log")

    @property
    def has_data(self) -> bool:
        """Whether the data directory has any files."""
        return is_dir(self.directory) and any(self.directory.iterdir())

    @property
    def state(self) -> str:
        """The process's state: "running", "frozen", "no member", "stopped", or how it ended.

        "frozen" means suspended, and "stopped" that there is no process. "no member" means that
        the process exited because the node is not a member of the cluster.
        """
        if self.process is None:
            return "stopped"
        status = self.process.poll()
        if status is None:
            return "frozen" if self.frozen else "running"
        if status == ExitStatus.NO_MEMBER:
            return "no member"
        return "killed" if abs(status) == KILL else f"exited ({status})"

    def start(self, entry: list[str], extra: list[str]) -> None:
        """Start the process. New log lines are appended to the log of earlier runs.

        Args:
            entry: Command-line options such as ``--founders`` or ``--join``, which say how the node
                enters the cluster if its disk is empty.
            extra: Further options of `kvstore serve`.

        Raises:
            SetupError: The log file cannot be written.
        """
        assert self.process is None or self.process.poll() is not None
        command = [
            *self.prefix, *program(), "serve",
            "--name", self.name, "--host", self.host, "--port", str(self.port),
            "--http-port", str(self.http_port), "--data-dir", str(self.directory),
            *entry, *extra,
        ]  # fmt: skip
        self.frozen = False
        try:
            log = self.log_path.open("ab")
        except OSError as error:
            raise SetupError(
                f"node {self.name} cannot write its log {self.log_path}: {error.strerror}. Make "
                f"{self.log_path.parent} and the files in it writable, or choose another --dir"
            ) from error
        with log:
            # In its own session, the node does not receive the terminal's Ctrl-C. We do, and then
            # stop the node cleanly.
            self.process = subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=os.environ | self.variables,
                start_new_session=True,
            )

    def signal(self, number: int) -> None:
        """Send a signal to the process if it is running."""
        if self.process is not None and self.process.poll() is None:
            send_signal(self.process, number)
            self.frozen = number == FREEZE or (self.frozen and number != THAW)

    def stop(self, timeout_s: float = STOP_TIMEOUT_S) -> None:
        """Stop the process cleanly, or kill it after the timeout. Return when it has ended."""
        self.signal(THAW)
        self.signal(signal.SIGTERM)
        if self.process is not None:
            try:
                self.process.wait(timeout_s)
            except subprocess.TimeoutExpired:
                self.process.kill()
                self.process.wait()

    def is_ready_or_left(self) -> bool:
        """Whether the node serves clients, or has left the cluster and never will."""
        if self.state == "no member" or self.fetch("/health/ready") is not None:
            return True
        document = self.fetch("/v1/cluster") or {"nodes": []}
        members = {node["name"] for node in document["nodes"]}  # empty until it is in a cluster
        return bool(members) and self.name not in members

    def log_tail(self) -> str:
        """Return the last lines of the log, indented."""
        lines = self.log_path.read_text(errors="replace").splitlines()
        return "\n".join(f"    {line}" for line in lines[-LOG_LINES_SHOWN:])

    def fetch(self, path: str, timeout_s: float | None = None) -> Any:
        """Get a JSON document from the node's HTTP port, or None if it does not answer."""
        try:
            with self.open(path, timeout_s or HTTP_TIMEOUT_S) as answer:
                return json.load(answer)
        except OSError, urllib.error.URLError, ValueError:
            return None

    def open(self, path: str, timeout_s: float) -> Any:
        """Send a GET request to the node's HTTP port, and return the response as an open file."""
        scheme = "https" if self.credentials.uses_tls else "http"
        address = f"{self.host}:{self.http_port}"
        request = urllib.request.Request(f"{scheme}://{address}{path}")
        if token := self.credentials.token_for(address):
            request.add_header("Authorization", f"Bearer {token}")
        tls = urllib.request.HTTPSHandler(context=self.credentials.context)
        # Without the proxy of `http_proxy`, which does not reach the nodes of this machine.
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)
        try:
            return direct.open(request, timeout=timeout_s)
        except urllib.error.HTTPError as error:
            error.close()  # it holds the connection
            raise


class LocalCluster:
    """A cluster on this machine, whose nodes ``n1`` to ``n<count>`` run as subprocesses.

    Args:
        directory: The directory that holds each node's data folder.
        count: The number of nodes.
        port: The first node's port for clients and peers. The other nodes count up from it.
        http_port: The first node's HTTP port. The other nodes count up from it.
        extra: Further options of `kvstore serve`.

    Raises:
        SetupError: The directory holds a cluster of another size, or cannot be created. Also raised
            if this Python installation has no storage engine.
    """

    def __init__(
        self,
        directory: Path,
        count: int,
        port: int,
        http_port: int,
        extra: list[str] | None = None,
    ) -> None:
        if ("--engine", "memory") not in pairwise(extra or []):
            require_engine()
        try:
            directory.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise SetupError(
                f"cannot create the directory {directory}: {error.strerror}"
            ) from error
        present = nodes_in(directory)
        if present not in (0, count):
            raise SetupError(
                f"{directory} holds a cluster of {counted(present, 'node')}: start it with "
                f"--nodes {present}, or choose another --dir"
            )
        self.directory = directory.resolve()  # a symlink may be switched before a node restarts
        self.nodes = [
            LocalNode(f"n{n}", port + n - 1, http_port + n - 1, self.directory / f"n{n}")
            for n in range(1, count + 1)
        ]
        self.extra = extra or []
        self._founders = count
        self.copies: int | None = None
        """Copies of each key, for a new cluster; None for the default."""
        self.zones: list[str] = []
        """Zones that are assigned to new nodes round-robin."""

    @property
    def url(self) -> str:
        """The URL for clients."""
        return _url(self.nodes)

    def start(self) -> None:
        """Start every node, or none if one of them cannot start.

        Raises:
            SetupError: A port is in use, or a log file cannot be written.
        """
        for node in self.nodes:
            check_port_free(node.port, node.name, "--port")
            check_port_free(node.http_port, node.name, "--http-port")
        try:
            for node in self.nodes:
                self.start_node(node)
        except BaseException:  # the caller does not know that some nodes have started
            self.stop()
            raise

    def start_node(self, node: LocalNode) -> None:
        """Start or restart the process of a node.

        A node that has left the cluster joins it again. A node that has lost its data but is still
        listed as a member joins as the replacement for that member.

        Raises:
            SetupError: The log file cannot be written.
        """
        others = ",".join(other.address for other in self.nodes[: self._founders])
        was_started = node.process is not None
        if node.state == "no member" or (was_started and not node.has_data):
            is_listed = node.name in self.members()
            entry = ["--join", others, *(["--replace", node.name] if is_listed else ["--rejoin"])]
        elif node in self.nodes[: self._founders]:
            entry = ["--founders", others]
            node.variables[NEW_CLUSTER_VARIABLE] = "1"  # a single node need not listen first
            if self.copies is not None:
                entry += ["--replicas", str(self.copies)]
        else:
            entry = ["--join", others]
        if self.zones:
            number = int(node.name.removeprefix("n"))
            entry += ["--zone", self.zones[(number - 1) % len(self.zones)]]
        node.start(entry, self.extra)

    def members(self) -> set[str]:
        """Return the names of the cluster's nodes, from the first node that answers."""
        answers = (
            node.fetch("/v1/cluster", MEMBERS_TIMEOUT_S)
            for node in self.nodes
            if node.state == "running"
        )
        document: Any = next((answer for answer in answers if answer is not None), {"nodes": []})
        return {listed["name"] for listed in document["nodes"]}

    def add_node(self, prepare: Callable[[LocalNode], None] = lambda _: None) -> LocalNode:
        """Start another node on the next free ports. It joins the cluster.

        Args:
            prepare: Called before the start, to change how the node is started.

        Raises:
            SetupError: There is no free port, or the log file cannot be written.
        """
        last = self.nodes[-1]
        number = len(self.nodes) + 1
        taken = {port for node in self.nodes for port in (node.port, node.http_port)}
        port = next_free_port(last.port + 1, taken)
        http_port = next_free_port(last.http_port + 1, taken | {port})
        node = LocalNode(f"n{number}", port, http_port, self.directory / f"n{number}")
        prepare(node)
        self.start_node(node)
        self.nodes.append(node)
        return node

    def wait_ready(
        self,
        timeout_s: float,
        stopping: threading.Event | None = None,
        show: Callable[[list[str]], None] = lambda _: None,
    ) -> None:
        """Wait until all nodes are ready or have left the cluster, or ``stopping`` is set.

        ``show`` is called with the names of the nodes that are not ready yet.

        Raises:
            SetupError: A node has ended. The message has the end of its log.
            Unavailable: Not every node is ready in time.
        """
        deadline = time.monotonic() + timeout_s
        waiting = list(self.nodes)
        while waiting and not (stopping is not None and stopping.is_set()):
            for node in waiting:
                assert node.process is not None
                if node.process.poll() is not None and node.state != "no member":
                    raise SetupError(
                        f"node {node.name} exited with status {node.process.returncode}; the end "
                        f"of {node.log_path}:\n{node.log_tail()}"
                    )
            # Poll one node at a time, because every request slows down the startup of all nodes.
            while waiting and waiting[0].is_ready_or_left():
                del waiting[0]
            if waiting and time.monotonic() > deadline:
                names = ", ".join(node.name for node in waiting)
                raise Unavailable(
                    f"not ready after {timeout_s:.0f} s: {names} (see {self.directory}/*.log)"
                )
            if waiting:
                show([node.name for node in waiting])
                time.sleep(POLL_S)

    def stop(self) -> None:
        """Stop every node cleanly, and kill those that have not ended after the timeout."""
        for node in self.nodes:
            node.signal(THAW)
            node.signal(signal.SIGTERM)
        deadline = time.monotonic() + STOP_TIMEOUT_S
        for node in self.nodes:
            node.stop(max(0.1, deadline - time.monotonic()))


def program() -> list[str]:
    """Return the command line that starts another `kvstore` process, even from a bundled app."""
    if getattr(sys, "frozen", False):  # by PyInstaller
        return [sys.executable]
    if is_zipfile(sys.argv[0]):  # packed by shiv or a similar tool
        return [sys.executable, sys.argv[0]]
    # Without ``-P``, a file called ``queue.py`` in the current directory would replace a module of
    # Python.
    return [sys.executable, "-P", "-m", "kvstore"]


def _url(nodes: list[LocalNode]) -> str:
    addresses = ",".join(node.address for node in nodes)
    credentials = nodes[0].credentials
    file = credentials.token_file
    shown = f"@{file}" if file is not None else credentials.token
    token = f"{quote(shown, safe='')}@" if shown else ""
    certs = f"/?certs={credentials.certs}" if credentials.certs else ""
    return f"kv://{token}{addresses}{certs}"


def nodes_in(directory: Path) -> int:
    """Return the number of nodes that earlier runs of a local cluster created in ``directory``.

    A node counts if its data folder or its log file exists.
    """
    names = {path.stem for path in directory.glob("n[0-9]*") if path.suffix in ("", ".log")}
    return len(names)


def next_free_port(first: int, taken: set[int]) -> int:
    """Find a port from ``first`` on that is free and not in ``taken``.

    Raises:
        SetupError: There is none.
    """
    for port in range(first, 65_536):
        with suppress(SetupError):
            if port not in taken:
                check_port_free(port, "", "")
                return port
    raise SetupError(f"there is no free port from {first} on")


def check_port_free(port: int, name: str, flag: str) -> None:
    """Check that a node can listen on a port.

    The error message mentions ``name``, the node's name, and ``flag``, the command-line option that
    sets the port.

    Raises:
        SetupError: The port is in use or not valid. The message names the process that uses it.
    """
    with socket.socket() as probe:
        reuse_address(probe)
        try:
            probe.bind((HOST, port))
        except (OSError, OverflowError) as error:
            reason = getattr(error, "strerror", "ports must be from 1 to 65535")
            user = _port_user(port)
            advice = f"choose other ports with {flag}"
            if "kvstore serve" in user:
                advice = f"use the cluster that is running there, stop it with Ctrl-C, or {advice}"
            raise SetupError(
                f"node {name} cannot use port {port}: {reason}{user} ({advice})"
            ) from error


def _port_user(port: int) -> str:
    import psutil  # imported here because it is rarely needed

    try:
        for connection in psutil.net_connections("tcp"):
            if connection.status == psutil.CONN_LISTEN and port in connection.laddr:
                if connection.pid is None:
                    return " by another user's process"
                command = " ".join(psutil.Process(connection.pid).cmdline())
                command = command.replace("-m kvstore serve", "kvstore serve")
                return f" by process {connection.pid}, {command[:120]}"
    except psutil.Error:
        pass
    return ""
