"""What a node believes about each member, and which of two beliefs wins.

A belief is a state together with an *incarnation* number (Das, Gupta and Motivala, SWIM, 2002,
section 4.2). The belief with the higher incarnation wins; with equal incarnations the worse state
wins. Only the member itself raises its incarnation. So an accusation spreads until it reaches the
accused member, and only that member can refute it, with a higher incarnation.

The topology decides which nodes are members (rule 17), not this file.
"""

from enum import IntEnum

import msgspec

from kvstore.cluster.ballot import NodeId

FLAPPING_REFUTATIONS = 2
"""A member that refuted more accusations than this counts as flapping and gets more time to
answer."""

REFUTATION_MS = 300_000
"""Time in which one refutation is forgotten. A slow member is accused about this often."""


class MemberState(IntEnum):
    """A member's state in the failure detector.

    If two claims about a member have the same incarnation (a counter that only the member itself
    raises), the claim with the higher state wins.
    """

    ALIVE = 0
    SUSPECT = 1
    DEAD = 2
    STOPPED = 3

    @property
    def is_down(self) -> bool:
        """Whether the member was declared dead, or has announced that it stopped."""
        return self >= MemberState.DEAD


class MemberUpdate(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A gossiped claim about a member's state.

    ``accuser`` is the node that suspects the member or has declared it dead, or 0 for none.
    """

    node: NodeId
    incarnation: int
    state: MemberState
    accuser: NodeId = 0


class Member(msgspec.Struct, frozen=True, gc=False):
    """What this node's failure detector believes about one cluster member.

    It is immutable, so that all members that are still in the initial state can share one object.
    """

    incarnation: int
    state: MemberState
    state_since_ms: int
    refuted_ms: int = 0
    """When the member last refuted an accusation."""
    refutations: float = 0.0
    """Number of refutations at ``refuted_ms``. It decays by one every `REFUTATION_MS`."""

    def is_flapping(self, now_ms: int) -> bool:
        """Whether the member has recently refuted several reports that it had failed.

        Such a member is alive, but is slow or has a bad network connection.
        """
        return self._refutations(now_ms) > FLAPPING_REFUTATIONS

    def _refutations(self, now_ms: int) -> float:
        if not self.refutations:
            return 0.0
        return max(0.0, self.refutations - (now_ms - self.refuted_ms) / REFUTATION_MS)

    def loses_to(self, update: MemberUpdate) -> bool:
        """Whether ``update`` takes precedence over what this node knows about the member."""
        return (update.incarnation, update.state) > (self.incarnation, self.state)

    def after(self, update: MemberUpdate, now_ms: int) -> Member:
        """Return what this node believes about the member once ``update`` is applied.

        The caller must have checked that ``update`` takes precedence (`loses_to`).
        """
        assert self.loses_to(update), "a belief is only replaced by a stronger one"
        since_ms = self.state_since_ms if update.state is self.state else now_ms
        refuted_ms = self.refuted_ms
        refutations = self.refutations
        if update.state is MemberState.ALIVE:
            refuted_ms = now_ms
            refutations = self._refutations(now_ms) + 1
        return Member(update.incarnation, update.state, since_ms, refuted_ms, refutations)


def presumed_alive(now_ms: int) -> Member:
    """Return the initial entry of a member: alive, at incarnation 0."""
    return Member(0, MemberState.ALIVE, now_ms)


class MemberEvent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A member's state has changed."""

    node: NodeId
    state: MemberState
