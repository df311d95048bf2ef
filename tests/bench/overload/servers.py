"""Start the servers of one run. They are killed at its end, which is faster than a clean stop."""

import re
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.cli.local.local_cluster import HOST, LocalNode
from tests.bench.common.loops import PhaseFailed
from tests.bench.compare.etcd import blocking_channel, get_request, grpc, rpc
from tests.bench.compare.processes import POLL_S, Processes
from tests.bench.overload.cases import Case
from tests.support.earlier_release import running_from
from tests.support.local_clusters import READY_TIMEOUT_S, free_ports, new_cluster, running
from tests.support.processes import pid_of

ETCD_ENVIRONMENT: Final = ("GOMAXPROCS=1", "GOGC=400")
"""Spend less of the CPU quota on spinning threads and on garbage collection."""


class Servers(NamedTuple):
    """The addresses for the store's own clients and for HTTP, and the server processes."""

    address: str
    http_url: str
    pids: list[int]


@contextmanager
def ringkv(case: Case, source: Path, directory: Path) -> Iterator[Servers]:
    """Run the nodes of a case, with the release in the folder `source`."""
    cluster = new_cluster(directory, nodes=case.nodes)
    for node in cluster.nodes:
        node.prefix = running_from(source)
    with running(cluster):
        _wait_for_balance(cluster.nodes)
        http_url = f"http://{HOST}:{cluster.nodes[0].http_port}"
        yield Servers(cluster.url, http_url, [*map(pid_of, cluster.nodes)])
        for node in cluster.nodes:
            node.signal(signal.SIGKILL)


def _wait_for_balance(nodes: list[LocalNode]) -> None:
    deadline = time.monotonic() + READY_TIMEOUT_S
    while min(led := [*map(_slots_led, nodes)]) <= 0.75 * sum(led) / len(nodes):
        if time.monotonic() > deadline:
            raise PhaseFailed(f"the nodes lead unequal numbers of slots: {led}")
        time.sleep(POLL_S)


def _slots_led(node: LocalNode) -> float:
    with node.open("/metrics", READY_TIMEOUT_S) as answer:
        return sum(map(float, re.findall(rb"\nkvstore_slots_led\S* (\S+)", answer.read())))


@contextmanager
def etcd(directory: Path) -> Iterator[Servers]:
    """Run one member of etcd."""
    port = free_ports(2)
    client = f"http://{HOST}:{port}"
    peer = f"http://{HOST}:{port + 1}"
    command = ["env", *ETCD_ENVIRONMENT, "etcd", "--logger=zap", "--log-level=error"]
    command += [f"--listen-client-urls={client}", f"--advertise-client-urls={client}"]
    command += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    command += [f"--initial-cluster=default={peer}"]
    processes = Processes(directory)
    try:
        processes.start("etcd", command)
        processes.wait_until(lambda: _etcd_serves(port), READY_TIMEOUT_S)
        yield Servers(f"{HOST}:{port}", client, processes.pids)
    finally:
        processes.kill()


def _etcd_serves(port: int) -> bool:
    try:
        with blocking_channel(port) as channel:
            rpc.KVStub(channel).Range(get_request("any"), timeout=READY_TIMEOUT_S)
    except grpc.RpcError:
        return False
    return True
