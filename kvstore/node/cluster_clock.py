"""A node's clocks, with the wall time that the cluster's machines have voted for (rule 50).

`cluster.clock_vote` makes the decisions. The readings come from handshakes and gossip. A node
without peers, such as an embedded store, uses its own clock, and any thread may read that.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.cluster.clock_vote import ClockVote
from kvstore.cluster.topology.machines import machine_of
from kvstore.common.log import get_logger

if TYPE_CHECKING:
    from collections.abc import Callable, Container

    from kvstore.cluster.ballot import NodeId
    from kvstore.cluster.topology.document import Topology
    from kvstore.node.clock import Clock

log = get_logger(__name__)


class ClusterClock:
    """A `Clock` whose wall time is that of the cluster.

    Args:
        me: This node.
        own: The clocks of this machine.
    """

    def __init__(self, me: NodeId, own: Clock) -> None:
        self.own = own
        self.now_ms = own.now_ms
        self.cpu_ms = own.cpu_ms
        self._me = me
        self._vote = ClockVote(me)
        self._ask: Callable[[NodeId], None] = lambda _: None
        self._has_warned = False

    def adopt(self, topology: Topology, given_up: Container[NodeId]) -> None:
        """Count the clocks of this topology's nodes, except those that were declared lost."""
        machines = {n.id: machine_of(n.address) for n in topology.nodes if n.id not in given_up}
        machines.setdefault(self._me, "")
        self._vote.set_members(machines, self.now_ms(), self.own.unix_ms())

    def start(self, ask: Callable[[NodeId], None]) -> None:
        """Begin to wait for readings. After a jump, ``ask`` is called to get a peer's time."""
        self._vote.restart(self.now_ms(), self.own.unix_ms())
        self._vote.must_ask = False  # the handshakes bring the first readings
        self._ask = ask

    def note(self, node: NodeId, unix_ms: int, asked_ms: int | None) -> None:
        """Note the time in a peer's message; see `ClockVote.note`."""
        self._vote.note(node, unix_ms, asked_ms, self.now_ms(), self.own.unix_ms())
        if self._vote.must_ask:
            self._ask_peers()

    def read(self, now_ms: int) -> tuple[int, int, bool]:
        """Return the times for the replication core; see `ClockVote.read`."""
        own_ms = self.own.unix_ms()
        vote = self._vote
        if not vote.peers:
            return own_ms, own_ms, False
        times = vote.read(now_ms, own_ms)
        if vote.must_ask:
            self._ask_peers()
        return times

    def expiry_ms(self) -> int:
        """Return the Unix time by which keys expire; 0 while it is unknown."""
        return self.read(self.now_ms())[0] if self._vote.peers else self.own.unix_ms()

    def unix_ms(self) -> int:
        """Return the Unix time for dates and access tokens. It may be wrong while it is unknown."""
        if not self._vote.peers:
            return self.own.unix_ms()
        return self._vote.estimate(self.now_ms(), self.own.unix_ms())

    def tick(self) -> None:
        """Log when keys stop expiring, and when they expire again."""
        if self._vote.is_known and not self._has_warned:
            return
        expiry_ms, _, is_waiting = self.read(self.now_ms())
        if not (expiry_ms or is_waiting or self._has_warned):
            self._has_warned = True
            log.warning(
                "keys do not expire on this node: the clocks disagree, or most machines have not "
                "told their time. Run kvstore status"
            )
        elif expiry_ms and self._has_warned:
            self._has_warned = False
            log.info("keys expire again")

    def _ask_peers(self) -> None:
        self._vote.must_ask = False
        for node in self._vote.peers:
            self._ask(node)
