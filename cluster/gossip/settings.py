"""Settings of the failure detector, and the trade-off behind each."""

from math import ceil, log10

import msgspec

from kvstore.cluster.gossip.broadcasts import ACCUSATION_SENDS, CONFIRMATION_SENDS


class SwimSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Intervals, timeouts and message limits of the failure detector.

    With the defaults, in a cluster of three nodes, a node that stops responding is suspected after
    0.1 to 0.3 s, and is declared dead 0.5 s later.
    """

    probe_interval_ms: int = 100
    """Length of a protocol period, in which one member is probed. A shorter period detects failures
    faster and costs more."""
    idle_factor: int = 10
    """Multiplier for the probe interval while no client uses this node and no member is
    suspected."""
    probe_timeout_ms: int = 50
    """Timeout of a direct ping, after which helpers are asked: longer than a busy peer usually
    takes."""
    relay_timeout_ms: int = 30
    """Timeout of a helper's ping, after which it reports failure. The report must arrive within the
    period."""
    flapping_grace_ms: int = 1_000
    """Additional time to answer for a member that is flapping, in large clusters."""
    flapping_from_members: int = 50
    """Minimum cluster size at which `flapping_grace_ms` applies. In a small cluster, detecting a
    failure late costs more."""
    indirect_probes: int = 3
    """Number of helpers that are asked to ping a silent member. More helpers tolerate more lost
    messages."""
    suspicion_periods: int = 5
    """Minimum suspicion timeout, in periods: the time that a member has to refute an accusation.
    Above ten members it is multiplied by the log10 of their number."""
    suspicion_stretch: int = 6
    """Multiplier for the suspicion timeout while no other node has confirmed the accusation."""
    confirmations: int = 3
    """Number of independent confirmations after which the minimum suspicion timeout applies."""
    sends_per_magnitude: int = 4
    """How often a node sends each update, for each digit of the number of members."""
    updates_per_message: int = 32
    """Maximum number of queued updates in a message. Each has at most 25 bytes, so all fit into the
    smallest IPv6 packet."""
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
        """Return how many times a node gossips each update in a cluster of this size."""
        return self.sends_per_magnitude * ceil(log10(members + 1))

    def suspicion_ms(self, members: int) -> int:
        """Return the minimum suspicion timeout for a cluster of this size."""
        return int(self.suspicion_periods * self.probe_interval_ms * max(1.0, log10(members)))
