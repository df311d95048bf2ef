"""A path between nodes loses large packets without a word, as with a wrong MTU."""

from __future__ import annotations

import subprocess
from urllib.error import HTTPError

import pytest

from scripts.common.cluster import running
from scripts.common.network_namespaces import Namespaces, available
from tests.support.cluster_processes import SMALL, command_here, kill, make_cluster, put
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.long, pytest.mark.skipif(not available(), reason="needs namespaces")]


def test_nodes_go_on_with_small_packets_and_doctor_says_so(tmp_path) -> None:
    cluster = make_cluster(tmp_path, extra=[*SMALL, "--insecure"])
    n1, _, n3 = cluster.nodes
    with Namespaces(3, "rkm", "198.18.91") as namespaces:
        namespaces.place(cluster)
        for command in (
            "ip route change 198.18.91.0/24 dev rkmbr advmss 1200",  # this test itself reaches n2
            *(f"ip -n rkm{n} link set rkm{n}b gso_max_segs 1" for n in (1, 2, 3)),
        ):
            subprocess.run(command.split(), check=True)
        with running(cluster):
            narrow = "ip link set rkm2a mtu 1300"  # the bridge drops what is larger
            subprocess.run(narrow.split(), check=True)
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
