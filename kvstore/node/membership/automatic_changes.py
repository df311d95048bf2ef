"""Changes of the topology that need no operator.

- A leaving node removes itself once it holds no slots. Only the node itself knows that for certain.
  Its process keeps running, and reports that it can be switched off.
- A node that was marked as away, and is back, removes that mark.
- A node that was started at new addresses enters them into the topology (`membership.moved_nodes`).
- The leader of the system slot marks nodes as away that have been dead for long
  (`topology.absence`), so that other nodes take their slots.
- The leader of the system slot removes a leaving node that is dead, once every other node reports
  that its slots are in place, so that no slot relies on the dead disk. The nodes are asked one by
  one, and meanwhile a slot may move from a node that is asked later to one that was asked earlier.
  So all nodes have to confirm twice in a row.
"""

import asyncio
from typing import Final

from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.topology.absence import Absences
from kvstore.cluster.topology.changes import Away, Back, Readdress, Remove
from kvstore.cluster.topology.document import AWAY, LEAVING, TopologyError
from kvstore.common.log import get_logger
from kvstore.errors import KVError
from kvstore.node.dependencies import Dependencies
from kvstore.node.membership.founding import ask
from kvstore.node.membership.membership import Membership
from kvstore.node.membership.moved_nodes import next_readdress
from kvstore.node.neighbours import Neighbours
from kvstore.node.roster import Roster
from kvstore.wire.node_protocol import TopologyQuery

log = get_logger(__name__)

CHECK_INTERVAL_S: Final = 1.0
"""Interval between checks; long enough for the node to have seen its own last change."""

CHANGE_TIMEOUT_MS: Final = 5_000


class AutomaticChanges:
    """The background task that changes the topology without an operator's request.

    For example, it records this node's new address, and reassigns the slots of a long-dead node.
    """

    def __init__(
        self,
        *,
        deps: Dependencies,
        roster: Roster,
        membership: Membership,
        neighbours: Neighbours,
        table: SlotTable,
    ) -> None:
        self._me = roster.me
        self._roster = roster
        self._membership = membership
        self._neighbours = neighbours
        self._table = table
        self._now_ms = deps.clock.now_ms
        self._dialler = deps.dialler
        self._absences = Absences()
        self._confirmed_once: Remove | None = None

    async def run(self) -> None:
        """Check periodically for due topology changes, while this node is a member."""
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            if not self._roster.is_member:
                return
            change = self._due() or await self._removal_confirmed_twice()
            if change is None:
                continue
            try:
                await self._membership.change(change, CHANGE_TIMEOUT_MS)
                if isinstance(change, Readdress) and change.node == f"{self._me:012x}":
                    self._membership.arrival.moved = False
            except (TopologyError, KVError) as error:
                log.warning(
                    "topology change failed, will retry", change=repr(change), error=str(error)
                )

    def _leads_system_slot(self) -> bool:
        return self._table.leader_of(self._roster.topology.system_slot) == self._me

    def _due(self) -> Readdress | Remove | Back | Away | None:
        """Return the topology change that this node should make now, if any."""
        topology = self._roster.topology
        me = topology.node(self._me)
        if me is None:
            return None
        arrival = self._membership.arrival
        if arrival.moved or (me.address, me.http_address) != arrival.addresses:
            return next_readdress(topology, me.id, arrival.addresses)
        if me.state == LEAVING and not any(slot and slot.holds_state for slot in self._table.slots):
            return Remove(f"{me.id:012x}")
        if me.state == AWAY:
            log.info("this node was away and is back", node=me.name)
            return Back(f"{me.id:012x}")
        known = self._neighbours.gossip_members()
        dead = {other for other, member in known.items() if member.state.is_down}
        found = self._absences.look(topology, dead, self._now_ms())
        if found is None or not self._leads_system_slot():
            return None
        log.warning(
            "a node is still down: other nodes take over its slots",
            peer=found.name,
            after_s=topology.away_after_s,
        )
        return Away(f"{found.id:012x}")

    async def _removal_confirmed_twice(self) -> Remove | None:
        removal = await self._removal()
        before = self._confirmed_once
        self._confirmed_once = removal
        return removal if removal == before else None

    async def _removal(self) -> Remove | None:
        """Return the topology change that removes a node which died while leaving the cluster.

        Returns None if no such change is due. Only the primary of the slot that stores the topology
        proposes the change. First, all live nodes must confirm that they have the same topology,
        and that the slots which they lead have finished moving.
        """
        topology = self._roster.topology
        if not self._leads_system_slot():
            return None
        up = [m for m in topology.nodes if not self._neighbours.is_down(m.id)]
        gone = [m for m in topology.nodes if m.state == LEAVING and m not in up]
        if not gone:
            return None
        expected = self._membership.report()
        if not expected.arrived:
            return None
        for member in up:
            if member.id == self._me:
                continue
            try:
                hello = self._roster.hello("node")
                answer = await ask(member.address, hello, TopologyQuery(), self._dialler)
            except OSError, TimeoutError, KVError:
                return None
            if answer != expected:
                return None
        return Remove(f"{gone[0].id:012x}")
