"""One memcached process: how fast a cache without durability or replicas reads on this machine."""

import os
import random
import subprocess
from importlib import import_module
from typing import Any, Final

from kvstore.cli.local.local_cluster import HOST
from tests.bench.common.loops import repeat
from tests.bench.compare.processes import Processes
from tests.bench.compare.store import Entrant, executable, library_missing
from tests.support.local_clusters import free_ports

try:
    pymemcache: Any = import_module("pymemcache")
except ImportError:  # reported as `Missing`
    pymemcache = None

from pathlib import Path

from tests.bench.common.figures import Timing
from tests.bench.compare.store import Load

MEMORY_MIB: Final = 1_024
READY_TIMEOUT_S: Final = 20.0
BATCH_KEYS: Final = 100


class Memcached:
    """A memcached process and its client.

    Raises:
        Missing: memcached or its Python client is not installed.
    """

    name = "memcached"

    def __init__(self, directory: Path) -> None:
        self._server = executable("memcached", "memcached")
        if pymemcache is None:
            raise library_missing("memcached", "pymemcache")
        self._processes = Processes(directory)
        self._port = free_ports(1)
        self._client: Any = None

    @property
    def version(self) -> str:
        """The versions of the server and the client."""
        output = subprocess.run(
            [self._server, "--version"], capture_output=True, text=True, check=False
        )
        return f"{output.stdout.strip()}, pymemcache {pymemcache.__version__}"

    @property
    def pids(self) -> list[int]:
        """The id of the one process."""
        return self._processes.pids

    def start(self) -> None:
        """Start memcached, and return when it answers."""
        command = [self._server, "-l", HOST, "-p", str(self._port), "-U", "0"]
        user = ["-u", "root"] if os.getuid() == 0 else []
        self._processes.start("memcached", [*command, "-m", str(MEMORY_MIB), *user])
        self._client = pymemcache.Client((HOST, self._port), no_delay=True)
        self._processes.wait_until(self._answers, READY_TIMEOUT_S)

    def _answers(self) -> bool:
        try:
            return bool(self._client.version())
        except OSError:
            return False

    def stop(self) -> None:
        """Stop memcached."""
        if self._client is not None:
            self._client.close()
        self._processes.stop()

    def fill(self, load: Load) -> None:
        """Store every key once."""
        for start in range(0, len(load.stored), BATCH_KEYS):
            some = load.stored[start : start + BATCH_KEYS]
            failed = self._client.set_many(dict.fromkeys(some, load.value))
            assert not failed

    @property
    def entrants(self) -> list[Entrant]:
        """One entrant, which only reads."""
        return [
            Entrant(
                "memcached",
                client="pymemcache Client",
                promise="nothing is durable, nothing is replicated: memory of one process",
                phases={"get": self._get, f"get_many-{BATCH_KEYS}": self._get_many},
            )
        ]

    def _get(self, load: Load, seconds: float) -> Timing:
        client, keys = self._client, load.drawn
        return repeat(lambda: client.get(random.choice(keys)), seconds)

    def _get_many(self, load: Load, seconds: float) -> Timing:
        def call() -> None:
            found = self._client.get_many(load.draw(BATCH_KEYS))
            assert found

        return repeat(call, seconds, BATCH_KEYS)
