"""The private networks of tests leave the host's network as it is."""

import socket
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support import local_clusters as cluster
from tests.support.network_namespaces import BRIDGE, SUBNET, Namespaces, available

pytestmark = pytest.mark.skipif(not available(), reason="needs root and iproute2")


def namespace():
    return Path("/proc/thread-self/ns/net").readlink()


def devices():
    return {name for _, name in socket.if_nameindex()}


def test_the_host_sees_no_device_and_the_thread_returns_after_an_error():
    before = namespace(), devices()
    with ThreadPoolExecutor(1) as earlier_thread:
        earlier_thread.submit(devices).result()
        with pytest.raises(OSError, match="missing"), Namespaces(1) as network:  # noqa: PT012
            assert BRIDGE in devices()
            assert earlier_thread.submit(devices).result() == before[1]
            network.run("ip link set missing up")
    assert (namespace(), devices()) == before


def test_two_networks_have_the_same_addresses_and_do_not_meet():
    def is_reached_from_a_node(network, port):
        connect = ["bash", "-c", f": > /dev/tcp/{SUBNET}.1/{port}"]
        return subprocess.run([*network.prefix(1), *connect], capture_output=True).returncode == 0

    with (
        Namespaces(1) as one,
        socket.create_server((f"{SUBNET}.1", 0)) as server,
        Namespaces(1) as other,
    ):
        _, port = server.getsockname()
        assert is_reached_from_a_node(one, port)
        assert not is_reached_from_a_node(other, port)


def test_a_block_of_ports_is_reserved_in_the_network_of_the_host(monkeypatch):
    monkeypatch.setattr(cluster, "_unused_ports", range(0))
    with Namespaces(0):
        first = cluster.free_ports(1)
        assert BRIDGE in devices()
    with socket.socket() as rival, pytest.raises(OSError, match="in use"):
        rival.bind((cluster.HOST, first - 1))
