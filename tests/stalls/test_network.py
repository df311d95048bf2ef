"""A fault of the network knows whether it has hit anything."""

import socket
import subprocess
import sys

import pytest

from tests.stalls.network import Machine, Mark, available, private_network
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(not available(), reason="needs root, iproute2 and nftables"),
]

SEND_LITTLE = """
import socket, sys, time
with socket.create_connection(sys.argv[1:]) as connection:
    while connection.send(b"x"):
        time.sleep(0.2)
"""


def test_a_connection_with_little_traffic_breaks_only_by_age():
    with private_network() as network, socket.create_server((Machine.N1.host, 0)) as server:
        network.break_often(Mark.OF_USER)
        command = [sys.executable, "-c", SEND_LITTLE, *map(str, server.getsockname())]
        with subprocess.Popen(command, group=Machine.USER.group) as user:
            try:
                with server.accept()[0] as connection:
                    assert connection.recv(1)
                    assert not network.has_hit_packets()
                    network.break_by_age(Mark.OF_USER)
                    wait_for(network.has_hit_packets, "a packet is dropped")
            finally:
                user.kill()
