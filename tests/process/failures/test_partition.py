"""Partitions between two nodes, in one direction or both, and between one node and all others.

While a third node reaches both sides, gossip sees all nodes alive and no slot changes its primary.
A node that cannot reach a slot's primary sends the request through another node (rule 10). A node
that is separated from all others loses its slots to them, and leads them again afterwards. With
root, packets are dropped silently; otherwise a proxy refuses the connections.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Protocol

import pytest

from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from tests.bench.faults.scenarios import wait_back
from tests.nemesis.altered_node import NOTHING, set_offset
from tests.nemesis.proxies import Proxies
from tests.support import network_namespaces
from tests.support.cluster_processes import (
    SMALL,
    leads,
    make_cluster,
    put,
    states_seen_by,
)
from tests.support.counters import Counters
from tests.support.local_clusters import running
from tests.support.network_namespaces import Namespaces
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

VANISH = network_namespaces.available()
"""Whether this process can drop packets."""

ALTERED = [sys.executable, "-m", "tests.nemesis.altered_node"]
KEYS = 6
SLOTS = 256


class Network(Protocol):
    """The faults between nodes, which are numbered from 1."""

    def drop(self, sender: int, receiver: int) -> None:
        """Drop everything that one node sends to another."""

    def stop_dropping(self, sender: int, receiver: int) -> None:
        """Undo the fault."""

    def cut(self, number: int) -> None:
        """Separate a node from all others."""

    def heal(self, number: int) -> None:
        """Undo the fault."""


@contextmanager
def cluster_on_a_network(
    directory: Path, *, vanish: bool
) -> Iterator[tuple[LocalCluster, Network]]:
    cluster = make_cluster(directory, extra=[*SMALL, "--insecure"])
    if vanish:
        with Namespaces(3) as namespaces:
            namespaces.place(cluster)
            with running(cluster):
                yield cluster, namespaces
        return
    clock = directory / "clock"
    set_offset(clock, 0)
    with Proxies([node.port for node in cluster.nodes], refuse=True) as proxies:
        for number, node in enumerate(cluster.nodes, 1):
            links = directory / f"{node.name}.links"
            proxies.write_map(links, number)
            node.prefix = [*ALTERED, str(clock), NOTHING, str(links)]
        with running(cluster):
            yield cluster, proxies


@pytest.fixture(scope="module")
def networked(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[tuple[LocalCluster, Network]]:
    with cluster_on_a_network(tmp_path_factory.mktemp("nodes"), vanish=request.param) as found:
        yield found


def place(cluster: LocalCluster, key: str) -> dict[str, Any]:
    """Return the place of a key's slot as the third node sees it."""
    answer = cluster.nodes[2].fetch(f"/v1/cluster/slots?key={key}", WAIT_S)
    found: dict[str, Any] = answer["slots"][0]
    return found


def led_by_the_first(cluster: LocalCluster) -> list[str]:
    names = (f"k{number}" for number in range(1_000))
    led = (name for name in names if place(cluster, name)["primary"] == "n1")
    return [next(led) for _ in range(KEYS)]


def unlinked(node: LocalNode) -> bool:
    """Whether any node reports to this one that it has lost a connection."""
    report = node.fetch("/v1/cluster")
    return report is None or any(listed["unlinked"] for listed in report["nodes"])


def network_name(vanish: bool) -> str:
    return "packets vanish" if vanish else "connections are refused"


@pytest.mark.parametrize(
    "networked", [True, False] if VANISH else [False], ids=network_name, indirect=True
)
def test_requests_reach_an_unreachable_primary_through_another_node(
    networked: tuple[LocalCluster, Network],
) -> None:
    cluster, network = networked
    second = cluster.nodes[1]
    keys = led_by_the_first(cluster)
    before = [place(cluster, key)["ballot"] for key in keys]
    for lost in ([(2, 1)], [(1, 2)], [(1, 2), (2, 1)]):
        for way in lost:
            network.drop(*way)
        assert {put(second, key, b"v") for key in keys} <= {200, 201}
        assert "dead" not in states_seen_by(cluster, 2).values()
        for way in lost:
            network.stop_dropping(*way)
        wait_for(lambda: not any(map(unlinked, cluster.nodes)), "all are linked again")
    assert [place(cluster, key)["ballot"] for key in keys] == before, "no slot has a new primary"
    assert all(place(cluster, key)["primary"] == "n1" for key in keys)


@pytest.mark.parametrize("networked", [VANISH], ids=network_name, indirect=True)
def test_a_separated_node_fails_no_operation_and_takes_its_slots_back(
    networked: tuple[LocalCluster, Network],
) -> None:
    cluster, network = networked
    counters = Counters(cluster.url)
    counters.more(200)
    network.cut(1)
    wait_for(
        lambda: "n1" not in (led := leads(cluster.nodes[1])) and sum(led.values()) == SLOTS,
        "the others lead all slots",
    )
    counters.more(500)
    network.heal(1)
    wait_back(cluster)
    counters.more(200)
    counters.check(cluster)


@pytest.mark.skipif(not VANISH, reason="needs root and iproute2")
@pytest.mark.parametrize("networked", [True], ids=network_name, indirect=True)
def test_no_connection_outlasts_a_cut(networked: tuple[LocalCluster, Network]) -> None:
    """TCP tries such a connection more and more rarely, so the node would seem silent for long."""
    cluster, network = networked
    first, _, third = cluster.nodes
    established = [*first.prefix, "ss", "-Htn", "state", "established", "dst", third.address]

    def connections() -> bytes:
        states_seen_by(cluster, 0)  # the report has connections of its own
        return subprocess.run(established, capture_output=True, check=True).stdout

    wait_back(cluster)
    assert connections()
    network.drop(3, 1)
    wait_for(lambda: not connections(), "n1 gives up its connections to n3")
    network.stop_dropping(3, 1)
    wait_back(cluster)
