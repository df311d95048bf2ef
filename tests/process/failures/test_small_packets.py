"""A path between nodes loses large packets without a word, as with a wrong MTU."""

from urllib.error import HTTPError

import pytest

from tests.support.cluster_processes import SMALL, command_here, kill, make_cluster, put
from tests.support.local_clusters import running
from tests.support.network_namespaces import (
    BRIDGE,
    NODE_DEVICE,
    SUBNET,
    Namespaces,
    available,
    bridge_port,
)
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.skipif(not available(), reason="needs namespaces")]


def test_nodes_go_on_with_small_packets_and_doctor_says_so(tmp_path) -> None:
    cluster = make_cluster(tmp_path, extra=[*SMALL, "--insecure"])
    n1, _, n3 = cluster.nodes
    with Namespaces(3) as namespaces:
        namespaces.place(cluster)
        # This test itself must reach n2.
        namespaces.run(f"ip route change {SUBNET}.0/24 dev {BRIDGE} advmss 1200")
        for number in (1, 2, 3):
            namespaces.run(f"ip link set {NODE_DEVICE} gso_max_segs 1", node=number)
        with running(cluster):
            namespaces.run(f"ip link set {bridge_port(2)} mtu 1300")  # it drops larger packets
            kill(n3)  # now each write needs n1 and n2

            def is_written_and_reported() -> bool:
                try:
                    put(n1, "large", bytes(20_000))
                except HTTPError as error:
                    error.close()
                    return False
                said = command_here("doctor", "--dir", str(tmp_path), url=f"kv://{n1.address}")
                return "n1: large packets to n2 get lost" in said.stdout

            wait_for(is_written_and_reported, "a large write passes, and doctor names the pair")
