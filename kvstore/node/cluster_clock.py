"""A node's clocks, with the wall time that the cluster's machines have voted for (rule 50).

`cluster.clock_vote` makes the decisions. The readings come from handshakes and gossip. A node
without peers, such as an embedded store, uses its own clock, and any thread may read that.
"""

from collections.abc import Callable, Container
from typing import Final

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.clock_vote import ClockVote
from kvstore.cluster.operations import CLOCKS, Code, Failed
from kvstore.cluster.topology.document import Topology
from kvstore.cluster.topology.machines import machine_of
from kvstore.common.log import get_logger
from kvstore.common.units import human_time
from kvstore.node.clock import Clock

log = get_logger(__name__)

AWAITING_TIME: Final = Failed(
    Code.UNAVAILABLE,
    "the node is comparing its clock with the others, which a time to live has to wait for; "
    "nothing was written",
    retry_after_ms=20,
)

CONFLICT_RETRY_MS: Final = 250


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
        self._names: dict[NodeId, str] = {}
        self._has_warned = False

    def adopt(self, topology: Topology, given_up: Container[NodeId]) -> None:
        """Count the clocks of this topology's nodes, except those that were declared lost."""
        machines = {n.id: machine_of(n.address) for n in topology.nodes if n.id not in given_up}
        machines.setdefault(self._me, "")
        self._names |= {node.id: node.name for node in topology.nodes}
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

    def read(self, now_ms: int) -> tuple[int, int, Failed | None]:
        """Return the arguments for `SlotTable.set_time`; see `ClockVote.read`."""
        own_ms = self.own.unix_ms()
        vote = self._vote
        if not vote.peers:
            return own_ms, own_ms, None
        expiry_ms, start_ms, refuses_ttl = vote.read(now_ms, own_ms)
        if vote.must_ask:
            self._ask_peers()
        return expiry_ms, start_ms, self._ttl_refusal(now_ms) if refuses_ttl else None

    def _ttl_refusal(self, now_ms: int) -> Failed:
        conflict = self._vote.conflict
        if conflict is None or self._vote.is_waiting(now_ms):
            return AWAITING_TIME
        detail = (
            f"a time to live is refused, because {self._clock_of(conflict.ahead)} is "
            f"{human_time(conflict.apart_ms)} ahead of {self._clock_of(conflict.behind)}, and no "
            "majority of machines tells which is right. Correct the wrong clock, or start the "
            "machines that are down; nothing was written"
        )
        return Failed(Code.UNAVAILABLE, detail, CONFLICT_RETRY_MS, CLOCKS)

    def _clock_of(self, node: NodeId | None) -> str:
        if node is None:
            return "the cluster's last known time"
        return f"the clock of {self._names.get(node, 'this node')}"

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
        now_ms = self.now_ms()
        expiry_ms, _, _ = self.read(now_ms)
        if not (expiry_ms or self._vote.is_waiting(now_ms) or self._has_warned):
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
