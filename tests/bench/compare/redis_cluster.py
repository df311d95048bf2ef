"""A Redis Cluster of three masters, each with a replica, and `appendfsync always` on all six.

Redis acknowledges a write when one master has it on disk. `WAIT 1` delays the answer until a
replica has confirmed the write. A replica confirms after the fsync in the same turn of its event
loop, so both disks have the write by then. Redis does not promise this; later versions have WAITAOF
for it.

Neither way is a quorum. Replication is asynchronous, a failover may choose a replica that lacks the
write, and a read may come from a master that has already been replaced.

redis-py sets up the cluster, and is the client for faults, full scans and large values.
`redis_phases` has the clients of the other measurements.
"""

import re
import signal
import subprocess
from importlib import import_module, metadata
from typing import Any, Final

from kvstore.cli.local.local_cluster import HOST
from tests.bench.common.loops import PhaseFailed
from tests.bench.compare.processes import Processes
from tests.bench.compare.redis_import import import_commands, write_import
from tests.bench.compare.redis_phases import Clients, glide, mset_groups
from tests.bench.compare.store import BULK_PREFIX, CALL_TIMEOUT_S, executable, library_missing
from tests.support.local_clusters import free_ports

try:
    redis: Any = import_module("redis")
except ImportError:  # reported as `Missing`
    redis = None

from collections.abc import Iterable
from pathlib import Path

from tests.bench.compare.store import Entrant, Load

PACKAGE: Final = "redis-server"
MASTERS: Final = 3
NODES: Final = 2 * MASTERS
READY_TIMEOUT_S: Final = 120.0
FILL_KEYS: Final = 1_000
SCAN_COUNT: Final = 1_000
WAIT_MS: Final = 60_000
NODE_TIMEOUT_MS: Final = 15_000
"""Time without an answer after which Redis takes a master for dead. This is its default."""


class RedisCluster:
    """The six server processes, with a client.

    Raises:
        Missing: Redis or its Python client is not installed.
    """

    name = "redis"

    def __init__(self, directory: Path, node_timeout_ms: int = NODE_TIMEOUT_MS) -> None:
        self._node_timeout_ms = node_timeout_ms
        self._server = executable("redis-server", PACKAGE)
        self._cli = executable("redis-cli", PACKAGE)
        if redis is None:
            raise library_missing("redis", "redis[hiredis]")
        if glide is None:
            raise library_missing("redis", "valkey-glide")
        self._directory = directory
        self._processes = Processes(directory)
        first = free_ports(2 * NODES)
        self._ports = list(range(first, first + NODES))
        self._client: Any = None
        self._measured = Clients(first)

    @property
    def client(self) -> Any:
        """The client of the running cluster."""
        return self._client

    @property
    def version(self) -> str:
        """The versions of the server and the clients."""
        output = subprocess.run([self._server, "--version"], capture_output=True, text=True)
        found = re.search(r"v=(\S+)", output.stdout)
        clients = f"valkey-glide {metadata.version('valkey-glide')}, redis-py {redis.__version__}"
        return f"redis {found[1] if found else '?'}, {clients}"

    @property
    def pids(self) -> list[int]:
        """The process ids of all masters and replicas."""
        return self._processes.pids

    def start(self) -> None:
        """Start all servers; return when every slot is served and every replica is connected."""
        made = [self._start_one(port) for port in self._ports]
        self._processes.wait_until(lambda: all(map(self._answers, self._ports)), READY_TIMEOUT_S)
        if any(made):
            self._create_cluster()
        self._processes.wait_until(lambda: all(map(self._serves, self._ports)), READY_TIMEOUT_S)
        self._client = redis.RedisCluster(host=HOST, port=self._ports[0])
        self._measured.connect()

    def _start_one(self, port: int) -> bool:
        """Start a server, and return whether it has no data yet."""
        directory = self._directory / str(port)
        fresh = not directory.exists()
        directory.mkdir(exist_ok=True)
        settings = {
            "port": port,
            "cluster-port": port + NODES,
            "bind": HOST,
            "dir": directory,
            "cluster-enabled": "yes",
            "cluster-node-timeout": self._node_timeout_ms,
            "appendonly": "yes",
            "appendfsync": "always",
            "save": "",  # no snapshots in addition to the log
            "repl-diskless-sync-delay": 0,
            "loglevel": "warning",
        }
        flags = [text for name, value in settings.items() for text in (f"--{name}", str(value))]
        self._processes.start(f"redis-{port}", [self._server, *flags])
        return fresh

    def _create_cluster(self) -> None:
        addresses = [f"{HOST}:{port}" for port in self._ports]
        flags = ["--cluster-replicas", "1", "--cluster-yes"]
        command = [self._cli, "--cluster", "create", *addresses, *flags]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        if done.returncode:
            raise PhaseFailed(f"the Redis Cluster was not created:\n{done.stdout}{done.stderr}")

    def _connect(self, port: int, **options: Any) -> Any:
        return redis.Redis(HOST, port, **options)

    def _answers(self, port: int) -> bool:
        try:
            with self._connect(port) as one:
                return bool(one.ping())
        except redis.RedisError:  # not listening yet, or loading
            return False

    def _serves(self, port: int) -> bool:
        with self._connect(port, decode_responses=True) as one:
            if one.info("persistence")["loading"]:  # it does not know its cluster yet
                return False
            cluster = one.execute_command("CLUSTER INFO")
            follows = one.info("replication")
        state = cluster["cluster_state"] if isinstance(cluster, dict) else cluster
        if follows["role"] == "slave":
            return bool(follows["master_link_status"] == "up")
        return "ok" in state and follows["connected_slaves"] == 1

    def stop(self) -> None:
        """Stop all servers."""
        try:
            self._measured.close()
            if self._client is not None:
                self._client.close()
        finally:
            self._processes.stop()

    def kill(self) -> None:
        """Kill all servers."""
        self._measured.close()
        self._processes.kill()

    def caller(self) -> RedisCaller:
        """Make a client that knows all servers."""
        return RedisCaller(self._ports)

    def leader_pid(self) -> int:
        """The process id of a master."""
        port = next(port for port in self._ports if self._slots(port))
        return self.pids[self._ports.index(port)]

    def fill(self, load: Load) -> None:
        """Store every key once by itself, and once in a group that shares a slot."""
        count = max(1, FILL_KEYS * 100 // len(load.value))
        for start in range(0, len(load.stored), count):
            pipeline = self._client.pipeline()
            for key in load.stored[start : start + count]:
                pipeline.set(key, load.value)
            pipeline.execute()
        for group in mset_groups(load.stored):
            self._client.mset(dict.fromkeys(group, load.value))

    @property
    def entrants(self) -> list[Entrant]:
        """Three entrants: plain, with WAIT, and with keys that share a slot."""
        return self._measured.entrants()

    def prepare_import(self, entries: Iterable[tuple[str, bytes]]) -> None:
        """Write a file of commands for each master."""
        slots = {port: self._slots(port) for port in self._ports}
        write_import(self._directory, {p: led for p, led in slots.items() if led}, entries)

    def _slots(self, port: int) -> list[range]:
        """Return the slots of the server with this port."""
        with self._connect(port, decode_responses=True) as one:
            shards = one.execute_command("CLUSTER SLOTS")
        lead: list[range] = []
        for shard in shards:
            begin, end, master = shard[:3]
            if int(master[1]) == port:
                lead.append(range(int(begin), int(end) + 1))
        return lead

    def load_prepared(self) -> None:
        """Run `redis-cli --pipe` for all masters at the same time, then WAIT on each."""
        running = []
        for port, file in import_commands(self._directory):
            command = [self._cli, "-p", str(port), "--pipe"]
            with file.open("rb") as commands:
                running.append(
                    subprocess.Popen(
                        command,
                        stdin=commands,
                        stdout=subprocess.PIPE,
                        stderr=subprocess.STDOUT,
                        start_new_session=True,
                    )
                )
        try:
            for process in running:
                output, _ = process.communicate()
                if process.returncode or b"errors: 0" not in output:
                    raise PhaseFailed(f"redis-cli --pipe failed: {output.decode()}")
        finally:
            for process in running:
                if process.poll() is None:
                    process.send_signal(signal.SIGKILL)
                    process.wait()
        for node in self._client.get_primaries():
            with self._connect(node.port) as one:
                one.set(
                    own_key(one, self._slots(node.port)[0]), b"last"
                )  # WAIT needs a write on this connection
                one.wait(1, WAIT_MS)

    def scan(self) -> int:
        """SCAN each master, and get the values of each page with a pipeline of GETs.

        MGET takes only keys of one slot, but a page has keys of about a thousand slots.
        """
        count = 0
        for node in self._client.get_primaries():
            with self._connect(node.port) as one:
                cursor = -1
                while cursor != 0:
                    cursor, keys = one.scan(max(0, cursor), f"{BULK_PREFIX}*", SCAN_COUNT)
                    pipeline = one.pipeline(transaction=False)
                    for key in keys:
                        pipeline.get(key)
                    count += sum(value is not None for value in pipeline.execute())
        return count


class RedisCaller:
    """A client with a timeout. By default, it would wait for a frozen server for ever."""

    def __init__(self, ports: list[int]) -> None:
        nodes = [redis.cluster.ClusterNode(HOST, port) for port in ports]
        self._client = redis.RedisCluster(startup_nodes=nodes, socket_timeout=CALL_TIMEOUT_S)
        self.close = self._client.close

    def put(self, key: str, value: bytes) -> None:
        """Send a SET."""
        self._client.set(key, value)

    def get(self, key: str) -> bytes | None:
        """Send a GET."""
        found: bytes | None = self._client.get(key)
        return found


def own_key(one: Any, slots: range) -> str:
    """Find a key that belongs to these slots."""
    number = 0
    while int(one.execute_command("CLUSTER KEYSLOT", f"last:{number}")) not in slots:
        number += 1
    return f"last:{number}"
