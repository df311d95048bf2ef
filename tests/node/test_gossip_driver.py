"""The failure detector on a real clock: the driver calls it when something is due."""

import asyncio
import random
from types import SimpleNamespace

import pytest

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.messages import GossipMessage, Ping, PingAck, PingNack, PingReq
from kvstore.cluster.gossip.settings import SwimSettings
from kvstore.cluster.gossip.swim import Sends, Swim
from kvstore.node.clock import SystemClock
from kvstore.node.cluster_clock import ClusterClock
from kvstore.node.gossip import GossipDriver, GossipLinks
from kvstore.node.routing.disk_room import DiskRoom
from kvstore.wire.node_protocol import Gossip
from tests.simulation.runtime.machines import SimClock
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Process, Universe
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.virtual_time


def now_ms() -> int:
    return SystemClock().now_ms()


def driver_of(swim: Swim, links: GossipLinks, clock: ClusterClock) -> GossipDriver:
    roster = SimpleNamespace(
        topology=SimpleNamespace(epoch=1), starts=SimpleNamespace(present=None)
    )
    return GossipDriver(
        swim=swim,
        links=links,
        roster=roster,
        disk_room=DiskRoom(1, None),
        clock=clock,
        on_state=lambda node, state: None,
    )


class Links:
    """Records the sent messages and their receivers."""

    def __init__(self) -> None:
        self.sent: asyncio.Queue[tuple[NodeId, GossipMessage]] = asyncio.Queue()

    def send_gossip(self, node: NodeId, frame: Gossip) -> bool:
        self.sent.put_nowait((node, frame.message))
        return True


async def test_a_helper_answers_in_time_though_its_own_period_is_long() -> None:
    swim = Swim(1, SwimSettings(probe_interval_ms=3_600_000), random.Random(0), now_ms())
    swim.join((2, 3), now_ms())
    links = Links()
    clock = ClusterClock(1, SystemClock())
    driver = driver_of(swim, links, clock)
    driver.start()
    target, ping = await links.sent.get()
    assert isinstance(ping, Ping)
    while not isinstance((await links.sent.get())[1], PingReq):  # the last thing due for an hour
        pass
    driver.receive(5 - target, Gossip(PingAck(ping.number, [])))
    driver.receive(2, Gossip(PingReq(77, 3, [])))
    async with asyncio.timeout(WAIT_S):
        while not isinstance((await links.sent.get())[1], PingNack):
            pass
    driver.close()


async def test_the_driver_sleeps_between_an_answered_probe_and_the_next() -> None:
    """Each probe is answered at once, so the driver wakes up once in each of ten periods."""
    looks = 0

    class Counted(Swim):
        def tick(self, now_ms: int) -> Sends:
            nonlocal looks
            looks += 1
            return super().tick(now_ms)

    universe = Universe()
    network = Network(universe, random.Random(0), delay_seconds=0.001, slow_chance=0.0)
    process = Process(universe, network, "n1")
    clock = ClusterClock(1, SimClock(universe))

    class Answering:
        def send_gossip(self, node: NodeId, frame: Gossip) -> bool:
            assert isinstance(frame.message, Ping)
            process.call_soon(driver.receive, node, Gossip(PingAck(frame.message.number, [])))
            return True

    swim = Counted(1, SwimSettings(probe_interval_ms=100), random.Random(0), clock.now_ms())
    swim.join((2, 3), clock.now_ms())
    driver = process.run_within(lambda: driver_of(swim, Answering(), clock))
    process.call_soon(driver.start)
    universe.run(1.05)
    assert 10 <= looks <= 12
