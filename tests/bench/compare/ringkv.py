"""A ringkv cluster of three nodes, with the phases of `tests.bench.speed.phases`."""

import signal
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import kvstore
from kvstore.cli.local.local_cluster import HOST
from kvstore.client import Client
from tests.bench.common.figures import Timing
from tests.bench.common.loops import TASKS, at_half_of_peak
from tests.bench.common.machine import release
from tests.bench.compare import bookings, transfers, ycsb
from tests.bench.compare.cases import CASES, INDEX_CASES, ONE_SLOT_CASES, SORTED_PAGE
from tests.bench.compare.imports import run_load, write_import
from tests.bench.compare.ratios import OURS, OURS_ONE_SLOT
from tests.bench.compare.sorted_pages import pages_phase
from tests.bench.compare.store import BULK_PREFIX, Entrant, Load, Phase
from tests.bench.speed.indexing import NO_INDEX, make_index_ready
from tests.bench.speed.phases import (
    PHASES,
    Target,
    calling,
    one_get,
    one_put,
    store_all,
    tasks_incr,
)
from tests.support.local_clusters import CLIENT_TIMEOUT_S, new_cluster
from tests.support.secure_cluster import start


class RingKV:
    """A cluster like that of `kvstore up`, with the default slots or only one, and a client.

    The ordered index must not start during a measurement. So it is either disabled, or ready from
    the start (``indexed``). With the default slots, these two clusters share the cases and a name.
    """

    def __init__(self, directory: Path, *, one_slot: bool = False, indexed: bool = False) -> None:
        self._entrant_name = OURS_ONE_SLOT if one_slot else OURS
        self.name = f"{self._entrant_name}-indexed" if indexed else self._entrant_name
        self.directory = directory
        settings = ["--slot-count", "1"] if one_slot else []
        if not indexed:
            settings.append(NO_INDEX)
        self.cluster = new_cluster(directory / "nodes", *settings)
        self._is_indexed = indexed
        of_default_slots = INDEX_CASES if indexed else frozenset(CASES) - INDEX_CASES
        self._cases = ONE_SLOT_CASES if one_slot else of_default_slots
        self._client: Client | None = None

    @property
    def version(self) -> str:
        """The release of this checkout."""
        return release()

    @property
    def pids(self) -> list[int]:
        """The process ids of the nodes."""
        return [node.process.pid for node in self.cluster.nodes if node.process is not None]

    def start(self) -> None:
        """Start the nodes, and return when every node serves."""
        start(self.cluster, tls=False)
        if self._is_indexed:
            make_index_ready(self.cluster)
        self._client = kvstore.connect(self.cluster.url, timeout=CLIENT_TIMEOUT_S)

    def stop(self) -> None:
        """Stop every node."""
        if self._client is not None:
            self._client.close()
        self.cluster.stop()

    def kill(self) -> None:
        """Kill every node."""
        for node in self.cluster.nodes:
            node.signal(signal.SIGKILL)
        self.stop()

    def caller(self) -> Client:
        """Connect a client, which has all methods of a `Caller`."""
        return kvstore.connect(self.cluster.url)

    def leader_pid(self) -> int:
        """Return the process id of the node that leads the most slots."""
        leader = max(
            self.cluster.nodes, key=lambda node: node.fetch("/v1/cluster/node")["slots_led"]
        )
        assert leader.process is not None
        return leader.process.pid

    def fill(self, load: Load) -> None:
        """Store every key once, and the accounts and seats."""
        numbers = dict.fromkeys(load.numbers, transfers.BALANCE)
        self.target(load).client.put_many(numbers)
        store_all(replace(self.target(load), keys=load.stored))

    @property
    def entrants(self) -> list[Entrant]:
        """One entrant, because there is only one way to use ringkv."""
        phases: dict[str, Callable[[Target, float], Timing]] = {
            **PHASES,
            **transfers.PHASES,
            **bookings.PHASES,
            f"incr-one-key-{TASKS}-tasks": partial(tasks_incr, TASKS),
            "put-half-peak": lambda target, s: at_half_of_peak(calling(one_put, target), s),
            "get-half-peak": lambda target, s: at_half_of_peak(calling(one_get, target), s),
        }
        return [
            Entrant(
                self._entrant_name,
                client="kvstore.Client, kvstore.AsyncClient; wrk on node 1",
                promise="write: fsynced on 2 of 3; read: linearizable",
                phases={
                    **{name: self._phase(phase) for name, phase in phases.items()},
                    SORTED_PAGE: pages_phase(self._scan),
                    **ycsb.phases(self._ycsb_calls, self._async_ycsb_calls),
                },
                only_cases=self._cases,
                balances=self._balances,
            )
        ]

    def _balances(self) -> list[int]:
        assert self._client is not None
        return [balance for _, balance in self._client.scan(transfers.ACCOUNT_PREFIX)]

    def _scan(self, prefix: str, start: str, limit: int) -> list[object]:
        assert self._client is not None
        return [*self._client.scan(prefix, ordered=True, start=start, limit=limit)]

    def _ycsb_calls(self) -> ycsb.Calls:
        assert self._client is not None
        return ycsb.Calls(self._client.get, self._client.put, self._scan)

    @asynccontextmanager
    async def _async_ycsb_calls(self) -> AsyncIterator[ycsb.Calls]:
        async def scan(prefix: str, start: str, limit: int) -> list[object]:
            rows = client.scan(prefix, ordered=True, start=start, limit=limit)
            return [row async for row in rows]

        async with kvstore.connect_async(self.cluster.url, timeout=CLIENT_TIMEOUT_S) as client:
            yield ycsb.Calls(client.get, client.put, scan)

    def _phase(self, phase: Callable[[Target, float], Timing]) -> Phase:
        return lambda load, seconds: phase(self.target(load), seconds)

    def target(self, load: Load) -> Target:
        """Make the target for the phases of `tests.bench.speed.phases`."""
        assert self._client is not None
        http_url = f"http://{HOST}:{self.cluster.nodes[0].http_port}"
        url = self.cluster.url
        return Target(self._client, url, http_url, self.directory, load.drawn, load.value)

    def prepare_import(self, entries: Iterable[tuple[str, bytes]]) -> None:
        """Write a file for `kvstore load`."""
        write_import(self._import_file, entries)

    def load_prepared(self) -> None:
        """Run `kvstore load`, which counts a row when it is durable on a quorum."""
        run_load(self.cluster.url, self._import_file)

    def scan(self) -> int:
        """Read every key with its value."""
        assert self._client is not None
        return sum(1 for _ in self._client.scan(BULK_PREFIX))

    @property
    def _import_file(self) -> Path:
        return self.directory / "import.msgpack"
