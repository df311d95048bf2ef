"""A link that delays packets, loses some and is narrow, for a node in a network namespace.

Many kernels lack netem. So the node's packets pass two TAP devices, and a thread between them.
"""

import fcntl
import os
import selectors
import struct
import threading
import time
from collections import deque
from contextlib import ExitStack, contextmanager, suppress
from random import Random

from tests.support.network_namespaces import BRIDGE, bridge_port

TUNSETIFF, TAP_WITHOUT_HEADER = 0x400454CA, 0x1002
QUEUE_S_MAX = 0.3
"""A packet that would wait longer for the narrow link is dropped, as in a router."""


class Way:
    """The packets on their way in one direction."""

    def __init__(self, target, delay_s, loss, bits_per_s):
        self.target, self.delay_s, self.loss, self.bits_per_s = target, delay_s, loss, bits_per_s
        self.packets = deque()
        self.lost = 0
        self._free_at = 0.0
        self._random = Random(1)

    def add(self, packet):
        now = time.monotonic()
        if self._random.random() < self.loss or self._free_at > now + QUEUE_S_MAX:
            self.lost += 1
            return
        self._free_at = max(self._free_at, now) + 8 * len(packet) / self.bits_per_s
        self.packets.append((self._free_at + self.delay_s, packet))

    def deliver(self):
        """Pass on the packets that are due; returns the seconds until the next one."""
        while self.packets and self.packets[0][0] <= time.monotonic():
            with suppress(OSError):  # the device is not up yet
                os.write(self.target, self.packets.popleft()[1])
        return max(self.packets[0][0] - time.monotonic(), 0) if self.packets else 0.1


@contextmanager
def bad_link(network, number, *, delay_s, loss, bits_per_s):
    """Put a node of these `Namespaces` behind such a link; yields both ways."""
    far_bridge, stop = f"far{number}", threading.Event()
    with ExitStack() as stack:
        network.run(f"ip link add name {far_bridge} up type bridge")
        ends = []
        for master in (BRIDGE, far_bridge):
            tap = f"{master}tap{number}"
            ends.append(os.open("/dev/net/tun", os.O_RDWR))
            stack.callback(os.close, ends[-1])
            fcntl.ioctl(ends[-1], TUNSETIFF, struct.pack("16sH", tap.encode(), TAP_WITHOUT_HEADER))
            network.run(f"ip link set {tap} master {master} up")
        network.run(f"ip link set {bridge_port(number)} master {far_bridge}")
        ways = {one: Way(other, delay_s, loss, bits_per_s) for one, other in (ends, ends[::-1])}
        selector = stack.enter_context(selectors.DefaultSelector())
        for end in ends:
            selector.register(end, selectors.EVENT_READ)

        def relay():
            while not stop.is_set():
                pause_s = min([way.deliver() for way in ways.values()])
                for ready, _ in selector.select(pause_s):
                    ways[ready.fd].add(os.read(ready.fd, 65_536))

        thread = threading.Thread(target=relay)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield list(ways.values())
