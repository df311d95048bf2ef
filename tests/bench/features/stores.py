"""The interfaces that are measured, and the stores behind them.

Every store syncs each write before it answers. Our cluster has three copies; the embedded store and
all the alternatives have one.
"""

import shutil
import socket
import sys
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from enum import Enum
from functools import cached_property
from pathlib import Path
from typing import Any, Final

import kvstore
from kvstore.cli.local.local_cluster import HOST, LocalCluster
from tests.bench.common.loops import PhaseFailed
from tests.bench.compare.processes import Processes
from tests.bench.features.clients import Command, Http, RedisCli, Resp
from tests.bench.features.peers import Diskcache, Files, Sqlite
from tests.support.local_clusters import READY_TIMEOUT_S, free_ports, new_cluster, running, stop
from tests.support.processes import pid_of

TIMEOUT_S: Final = 120.0


class Interface(Enum):
    """A way to reach a store. The alternatives come first, and are measured first."""

    SQLITE = "sqlite3"
    DISKCACHE = "diskcache"
    FILES = "files"
    REDIS = "Redis"
    REDIS_CLI = "redis-cli"
    EMBEDDED = "embedded"
    PYTHON = "Python"
    HTTP = "HTTP"
    COMMAND = "command line"
    GATEWAY = "Redis gateway"


SQLITE, DISKCACHE, FILES, REDIS, REDIS_CLI, EMBEDDED, PYTHON, HTTP, COMMAND, GATEWAY = Interface

OURS: Final = (EMBEDDED, PYTHON)
"""The interfaces whose client is `kvstore.Client`."""
RESP: Final = (GATEWAY, REDIS)

_LOCAL: Final = (SQLITE, DISKCACHE, FILES)
ALTERNATIVES: Final = {
    EMBEDDED: _LOCAL,
    PYTHON: (REDIS, *_LOCAL),
    HTTP: (REDIS, *_LOCAL),
    COMMAND: (REDIS_CLI, REDIS, *_LOCAL),
    GATEWAY: (REDIS,),
}
"""Each of our interfaces is compared with the first of these that has the feature."""


@dataclass(frozen=True)
class Access:
    """A client, and what a `Trial` needs to know about its store."""

    client: Any
    direct: Any
    pids: list[int] = field(default_factory=list)
    cluster: LocalCluster | None = None
    filled: set[str] = field(default_factory=set)
    """The prefixes of `Trial.filled` that the store has."""


class Stores(ExitStack):
    """Starts each store when it is first needed, and stops them all at the end of the block."""

    def __init__(self, directory: Path) -> None:
        super().__init__()
        self._directory = directory
        self._opened: dict[Interface, Access] = {}

    def access(self, interface: Interface) -> Access:
        """Return the client of an interface."""
        if interface not in self._opened:
            self._opened[interface] = self._open(interface)
        return self._opened[interface]

    def _open(self, interface: Interface) -> Access:
        path = self._directory / interface.name.lower()
        match interface:
            case Interface.SQLITE:
                return self._own(Sqlite(path))
            case Interface.DISKCACHE:
                return self._own(Diskcache(path))
            case Interface.FILES:
                return Access(files := Files(), files)
            case Interface.REDIS:
                if shutil.which("redis-server") is None:
                    raise PhaseFailed("redis-server is not installed")
                synced = ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
                return self._serve(path, ["redis-server", "--bind", HOST, *synced], [])
            case Interface.REDIS_CLI:
                redis = self.access(REDIS)
                return replace(redis, client=RedisCli(redis.client.port))
            case Interface.EMBEDDED:
                return self._own(kvstore.open(path, timeout=TIMEOUT_S))
            case Interface.PYTHON:
                client = kvstore.connect(self._cluster.url, timeout=TIMEOUT_S)
                return replace(self._own(client, self._nodes), cluster=self._cluster)
            case Interface.HTTP:
                http = self.enter_context(closing(Http(self._cluster.nodes[0].http_port)))
                return replace(self.access(PYTHON), client=http)
            case Interface.COMMAND:
                return replace(self.access(PYTHON), client=Command(self._cluster.url))
            case Interface.GATEWAY:
                gateway = [sys.executable, "-m", "kvstore", "redis", "--url", self._cluster.url]
                options = ["--timeout", f"{TIMEOUT_S}", "--spread", "1"]
                return self._serve(path, [*gateway, *options], self._nodes)

    @cached_property
    def _cluster(self) -> LocalCluster:
        return self.enter_context(running(new_cluster(self._directory / "cluster")))

    @property
    def _nodes(self) -> list[int]:
        return [pid_of(node) for node in self._cluster.nodes]

    def _own(self, client: Any, pids: list[int] | None = None) -> Access:
        self.callback(client.close)
        return Access(client, client, pids or [])

    def _serve(self, path: Path, command: list[str], nodes: list[int]) -> Access:
        """Start a server of the Redis protocol."""
        path.mkdir()
        port = free_ports(1)
        server = Processes(path)
        self.callback(stop, server)
        server.start("server", [*command, "--port", str(port)])
        server.wait_until(lambda: _is_listening(port), READY_TIMEOUT_S)
        return self._own(Resp(port), [*server.pids, *nodes])


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0
