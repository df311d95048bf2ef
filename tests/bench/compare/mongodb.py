"""A MongoDB replica set of three members.

A write is answered once it is in the journals of a majority, and the set fails over by itself. With
the read concern "linearizable", each read also replicates an empty write, which gives ringkv's
guarantee. "majority" reads are much faster, but a replaced primary can return old values. Both are
measured. A sharded cluster is not: its eleven processes would need a larger machine.
"""

import subprocess
from pathlib import Path
from typing import Any, Final

from kvstore.cli.local.local_cluster import HOST
from tests.bench.compare.mongodb_phases import DURABLE, Clients, pymongo, replace_value
from tests.bench.compare.processes import Processes
from tests.bench.compare.store import CALL_TIMEOUT_S, Entrant, Load, executable, library_missing
from tests.support.local_clusters import free_ports

MEMBERS: Final = 3
SET_NAME: Final = "bench"
READY_TIMEOUT_S: Final = 120.0
ELECTION_TIMEOUT_MS: Final = 10_000
HEARTBEATS_PER_TIMEOUT: Final = 5
"""Both are MongoDB's defaults."""
FLAGS: Final = (
    f"--bind_ip={HOST}",
    "--nounixsocket",
    f"--replSet={SET_NAME}",
    "--wiredTigerCacheSizeGB=1",  # by default, each member would take half of the memory
    "--oplogSize=1000",
    # The rest saves CPU time.
    "--quiet",
    "--slowms=60000",
    "--networkMessageCompressors=disabled",
    "--wiredTigerJournalCompressor=none",
    "--setParameter=diagnosticDataCollectionEnabled=false",
)


class MongoDB:
    """The three member processes.

    Raises:
        Missing: MongoDB or its Python client is not installed.
    """

    name = "mongodb"

    def __init__(self, directory: Path, election_timeout_ms: int = ELECTION_TIMEOUT_MS) -> None:
        self._server = executable(
            "mongod", "mongodb", installer="micromamba install -c conda-forge"
        )
        if pymongo is None:
            raise library_missing("mongodb", "pymongo")
        self._directory = directory
        self._election_timeout_ms = election_timeout_ms
        self._processes = Processes(directory)
        first = free_ports(MEMBERS)
        self._ports = range(first, first + MEMBERS)
        self._addresses = [f"{HOST}:{port}" for port in self._ports]
        self._measured = Clients()

    @property
    def version(self) -> str:
        """The versions of the server and the client."""
        output = subprocess.check_output([self._server, "--version"], text=True)
        return f"MongoDB {output.split()[2].removeprefix('v')}, pymongo {pymongo.__version__}"

    @property
    def pids(self) -> list[int]:
        """The process ids, one for each member."""
        return self._processes.pids

    def start(self) -> None:
        """Create the replica set, and return when it has a primary and two secondaries."""
        for port in self._ports:
            name = f"mongod-{port}"
            (self._directory / name).mkdir()
            self._processes.start(
                name, [self._server, *FLAGS, f"--port={port}", f"--dbpath={name}"]
            )
        self._processes.wait_until(lambda: all(map(_answers, self._addresses)), READY_TIMEOUT_S)
        members = [{"_id": number, "host": host} for number, host in enumerate(self._addresses)]
        settings = {
            "chainingAllowed": False,  # both secondaries replicate from the primary
            "electionTimeoutMillis": self._election_timeout_ms,
            "heartbeatIntervalMillis": self._election_timeout_ms // HEARTBEATS_PER_TIMEOUT,
        }
        configuration = {"_id": SET_NAME, "members": members, "settings": settings}
        _command(self._addresses[0], "replSetInitiate", configuration)
        self._processes.wait_until(self._elect, READY_TIMEOUT_S)
        self._measured.connect(self._addresses[self._states().index("PRIMARY")])

    def _states(self) -> list[str]:
        status = _command(self._addresses[0], "replSetGetStatus")
        return [member["stateStr"] for member in status["members"]]

    def _elect(self) -> bool:
        """Start the first election without waiting for its timeout; return whether all serve."""
        states = self._states()
        if set(states) == {"SECONDARY"}:
            _command(self._addresses[0], "replSetStepUp", check=False)
        return sorted(states) == ["PRIMARY", "SECONDARY", "SECONDARY"]

    def stop(self) -> None:
        """Kill all members. A clean shutdown would wait for 15 s."""
        try:
            self._measured.close()
        finally:
            self._processes.kill()

    def fill(self, load: Load) -> None:
        """Store every key once."""
        self._measured.fill(load)

    @property
    def entrants(self) -> list[Entrant]:
        """Two entrants: with linearizable reads, and with majority reads."""
        return self._measured.entrants()

    def caller(self) -> MongoCaller:
        """Make a client that knows all members."""
        return MongoCaller(self._addresses)

    def leader_pid(self) -> int:
        """Return the process id of the primary."""
        return self.pids[self._states().index("PRIMARY")]


class MongoCaller:
    """A client that follows the primary, with a timeout for each attempt."""

    def __init__(self, addresses: list[str]) -> None:
        client = pymongo.MongoClient(
            addresses,
            replicaSet=SET_NAME,
            socketTimeoutMS=1_000 * CALL_TIMEOUT_S,
            connectTimeoutMS=1_000 * CALL_TIMEOUT_S,
            readConcernLevel="majority",
            **DURABLE,
        )
        self._collection = client.bench.kv
        self.close = client.close

    def put(self, key: str, value: bytes) -> None:
        """Write a document. The client retries once by itself."""
        replace_value(self._collection, key, value)

    def get(self, key: str) -> bytes | None:
        """Read from the primary."""
        found = self._collection.find_one(key)
        return found["v"] if found else None


def _command(address: str, *words: object, check: bool = True) -> Any:
    timeout_ms = 1_000 * READY_TIMEOUT_S
    with pymongo.MongoClient(address, directConnection=True, socketTimeoutMS=timeout_ms) as client:
        return client.admin.command(*words, check=check)


def _answers(address: str) -> bool:
    try:
        return bool(_command(address, "ping"))
    except pymongo.errors.ConnectionFailure:
        return False
