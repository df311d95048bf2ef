"""Measure the cost and the accuracy of gossip in a cluster of any size.

The state machines of all nodes run in one process, with a simulated clock and network
(`tests.support.gossip_cluster`), the settings of the product, and node ids like the real ones.
Bytes are those of the product's frames, without TCP and IP headers. A seed gives the same result on
every machine.
"""

import random
from typing import NamedTuple

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.members import MemberState
from kvstore.cluster.gossip.messages import GossipMessage
from kvstore.cluster.gossip.settings import SwimSettings
from kvstore.cluster.limits import NODE_ID_BITS
from kvstore.wire.frames import encode_frame
from kvstore.wire.node_protocol import Gossip
from tests.support.gossip_cluster import GossipCluster

EPOCH = 1_000
SETTINGS = SwimSettings()


class Weather(NamedTuple):
    """Shares of lost messages and slow nodes. A slow node stops and runs by turns."""

    loss: float = 0.05
    slow: float = 0.01
    stopped_ms: int = 500
    running_ms: int = 100


def frame_bytes(message: GossipMessage) -> int:
    """Return the size of a message on the wire."""
    return len(encode_frame(Gossip(message, EPOCH)))


class Bench:
    """A simulated cluster and its measurements."""

    def __init__(self, count: int, settings: SwimSettings = SETTINGS, seed: int = 1) -> None:
        self.chance = random.Random(seed)
        ids = [self.chance.getrandbits(NODE_ID_BITS) for _ in range(count)]
        self.cluster = GossipCluster(
            ids, seed, settings=settings, size_of=frame_bytes, checked=False
        )
        self.ids = ids
        self.period_ms = settings.probe_interval_ms
        self.cluster.run(2_000)

    def cost(self, duration_ms: int) -> tuple[float, float]:
        """Let time pass; return the messages and bytes per node and second."""
        cluster = self.cluster
        messages, sent = cluster.messages_sent, cluster.bytes_sent
        self.pass_time(duration_ms)
        per_node_second = 1_000 / duration_ms / len(self.ids)
        return (
            (cluster.messages_sent - messages) * per_node_second,
            (cluster.bytes_sent - sent) * per_node_second,
        )

    def pass_time(self, duration_ms: int) -> None:
        """Let time pass. Subclasses add weather."""
        self.cluster.run(duration_ms)

    def death(self) -> tuple[float, float, float]:
        """Kill a node and time what follows.

        Returns the periods until the first suspicion, the first verdict, and until all nodes know.
        """
        cluster = self.cluster
        victim = self.chance.choice([node for node in self.ids if node not in cluster.frozen])
        cluster.run(self.chance.randrange(self.period_ms))
        begin_ms = cluster.now_ms
        cluster.frozen.add(victim)
        watchers = [swim for node, swim in cluster.nodes.items() if node not in cluster.frozen]
        limit_ms = 1_000 * self.period_ms

        def seen(state: MemberState) -> float:
            cluster.run_until(lambda: any(w.state(victim) is state for w in watchers), limit_ms)
            return (cluster.now_ms - begin_ms) / self.period_ms

        suspected, declared = seen(MemberState.SUSPECT), seen(MemberState.DEAD)
        cluster.run_until(lambda: cluster.believed(victim, MemberState.DEAD), limit_ms)
        known = (cluster.now_ms - begin_ms) / self.period_ms
        cluster.restart(victim)
        cluster.run_until(lambda: cluster.believed(victim, MemberState.ALIVE), limit_ms)
        return suspected, declared, known


class StormyBench(Bench):
    """A cluster with lost messages and slow nodes."""

    def __init__(self, count: int, weather: Weather, settings: SwimSettings = SETTINGS) -> None:
        super().__init__(count, settings)
        self.weather = weather
        self.cluster.loss = weather.loss
        self.slow = self.chance.sample(self.ids, max(1, round(count * weather.slow)))
        self.turns: dict[NodeId, int] = {
            node: self.cluster.now_ms + self.chance.randrange(weather.stopped_ms)
            for node in self.slow
        }

    def pass_time(self, duration_ms: int) -> None:
        """Let time pass, while the slow nodes stop and continue."""
        cluster, end_ms = self.cluster, self.cluster.now_ms + duration_ms
        while cluster.now_ms < end_ms:
            for node, turn_ms in self.turns.items():
                if turn_ms > cluster.now_ms:
                    continue
                if node in cluster.frozen:
                    cluster.thaw(node)
                    self.turns[node] = cluster.now_ms + self.weather.running_ms
                else:
                    cluster.frozen.add(node)
                    self.turns[node] = cluster.now_ms + self.weather.stopped_ms
            cluster.run(min(10, end_ms - cluster.now_ms))

    def verdicts(self) -> tuple[int, int, int]:
        """Count suspicions, and verdicts on slow and on healthy nodes, since the last call."""
        slow = {*self.slow}
        suspicions = slow_deaths = deaths = 0
        for swim in self.cluster.nodes.values():
            for event in swim.take_events():
                suspicions += event.state is MemberState.SUSPECT
                if event.state is MemberState.DEAD:
                    slow_deaths += event.node in slow
                    deaths += event.node not in slow
        return suspicions, slow_deaths, deaths
