"""Settings of the failure detector, and the trade-off behind each."""

from __future__ import annotations

from math import ceil, log10

import msgspec

from kvstore.cluster.gossip.broadcasts import ACCUSATION_SENDS, CONFIRMATION_SENDS


class SwimSettings(msgspec.Struct, frozen=True, kw_only=True):
    """How fast, how patiently and at what cost members are watched.

    With these values, three nodes suspect a frozen one after 0.1 to 0.3 s and declare it dead 0.5 s
    later.
    """

    probe_interval_ms: int = 100
    """Length of a period. A shorter one detects faster and costs more."""
    idle_factor: int = 10
    """Factor for the period while no client uses this node and no member is suspected."""
    probe_timeout_ms: int = 50
    """Wait for an answer before asking helpers: longer than a busy peer usually takes."""
    relay_timeout_ms: int = 30
    """Wait of a helper before it reports failure: the report must arrive within the period."""
    flapping_grace_ms: int = 1_000
    """Additional time to answer for a member that is flapping, in large clusters."""
    flapping_from_members: int = 50
    """Members from which a cluster is large enough for `flapping_grace_ms`. In a small cluster a
    late verdict costs more."""
    indirect_probes: int = 3
    """Number of helpers. More of them tolerate more lost messages."""
    suspicion_periods: int = 5
    """Time to answer an accusation, in periods. Above ten members it is multiplied by the log10 of
    their number."""
    suspicion_stretch: int = 6
    """Factor for that time while no other node has confirmed the accusation."""
    confirmations: int = 3
    """Independent confirmations after which the shortest time to answer applies."""
    sends_per_magnitude: int = 4
    """How often a node sends each update, for each digit of the number of members."""
    updates_per_message: int = 32
    """Updates in one message. Each has at most 25 bytes, so all fit into the smallest IPv6
    packet."""
    dead_probe_interval_ms: int = 1_000
    """How often a node probes one of the dead members."""
    health_score_max: int = 7
    """Highest score of `gossip.awareness`. At a score of n, all time limits are n + 1 times as
    long."""

    def __post_init__(self) -> None:
        assert 0 < self.relay_timeout_ms < self.probe_timeout_ms < self.probe_interval_ms
        assert self.relay_timeout_ms < self.probe_interval_ms - self.probe_timeout_ms
        assert self.indirect_probes >= 0
        assert self.suspicion_periods >= 1
        assert self.suspicion_stretch >= 1
        assert self.sends_per_magnitude > max(ACCUSATION_SENDS, CONFIRMATION_SENDS)

    def sends_max(self, members: int) -> int:
        """Return how often a node sends one update."""
        return self.sends_per_magnitude * ceil(log10(members + 1))

    def suspicion_ms(self, members: int) -> int:
        """Return the shortest time to answer an accusation."""
        return int(self.suspicion_periods * self.probe_interval_ms * max(1.0, log10(members)))
