"""Find slots that this node still holds although the topology gives them to others (rule 15).

A node is not told when it has left a slot. So it asks the leaders of its surplus slots. It goes
through them in the order of their numbers, a limited number in each walk of `scheduling.moves`, and
the next walk continues where the last one stopped. Slots whose own config already excludes this
node have a separate limit, because for them the answer is almost certainly yes.
"""

from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.messages import Surplus
from kvstore.cluster.replication.slot import Slot

ASKED_MAX = 1_024
"""Maximum number of surplus slots of each kind that a node asks about in one walk. Dropping that
many takes 20 ms."""


class _Budget:
    """Limits how many `Surplus` messages this node sends in each pass over all slots.

    Such a message asks a slot's leader whether this node can delete its replica. If a pass reaches
    the limit, the next pass resumes after the last slot that was asked about.
    """

    def __init__(self) -> None:
        self._left = ASKED_MAX
        self._resume_after = -1
        self._last = -1

    def begin(self) -> None:
        self._resume_after = self._last if self._left == 0 else -1
        self._left = ASKED_MAX

    def try_spend(self, number: int) -> bool:
        if number <= self._resume_after or self._left == 0:
            return False
        self._left -= 1
        self._last = number
        return True


class Surpluses:
    """Asks leaders whether this node can delete its copies of slots now assigned to other nodes."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._excluded = _Budget()
        self._others = _Budget()
        self.found_any = False
        """Whether this walk has found any surplus slot."""

    def begin_walk(self) -> None:
        """Start a new pass over all slots, which resets the per-pass limit of `ask_leader`.

        `ask_leader` asks a slot's leader whether this node can delete its replica of the slot.
        """
        self._excluded.begin()
        self._others.begin()
        self.found_any = False

    def ask_leader(self, slot: Slot) -> None:
        """Ask the slot's leader whether this node can delete its replica of the slot.

        The number of these queries in one pass over all slots is limited (`ASKED_MAX`). Once the
        limit is reached, the remaining slots wait for a later pass.
        """
        ctx = self._ctx
        number = slot.number
        leader = ctx.leaders.of(number)
        if leader is None:
            return
        self.found_any = True
        rotation = self._others if ctx.me in slot.config.everyone else self._excluded
        if rotation.try_spend(number):
            ctx.out.send[leader].append(Surplus(number))
