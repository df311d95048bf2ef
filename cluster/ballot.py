"""Ballots, positions and versions: the three orders that the protocol compares.

A *ballot* ``(round, node)`` names a term of leadership; a higher ballot fences off the primaries of
lower ones. Liskov and Cowling (Viewstamped Replication Revisited, 2012) call it a view. A node
never uses a ballot twice, so two primaries never share one.

A *position* ``(established, sequence)`` names what a replica holds: the ballot that its content
belongs to, and the last operation in it. Two replicas with equal positions have equal content;
everything in `docs/internals/protocol.md` rests on that.

A *version* ``(ballot, sequence)`` names the operation that wrote a record.

All three are compared lexicographically, as tuples are.
"""

from functools import lru_cache
from typing import NamedTuple

NodeId = int
"""A member id: 48 random bits, drawn when a disk is formatted and kept on it (rule 16)."""

ERA_ROUNDS = 1 << 24
"""Rounds per era. When an operator accepts the loss of a slot's quorum, the slot's round jumps to a
multiple of this (rule 19). Otherwise rounds grow by one, so a gap of half this size reveals a
jump."""

ERAS_MAX = 255
"""Highest era number, because a round has 32 bits."""


class Ballot(NamedTuple):
    """A term of leadership of a slot. The higher round wins, and the node id breaks ties."""

    round: int
    node: NodeId


class Position(NamedTuple):
    """How up to date a replica of a slot is, as a pair of ballot and sequence number.

    ``established`` is the ballot (term of leadership) whose data the replica holds. ``sequence`` is
    the number of its last operation. Replicas with equal positions have equal data.
    """

    established: Ballot
    sequence: int


@lru_cache(maxsize=4_096)
def shared_ballot(ballot: Ballot) -> Ballot:
    """Intern a ballot: return the same object for all equal ballots.

    Thousands of slots have only a few different ballots. Shared objects stay in the CPU cache,
    which makes comparing a message's ballot with them faster.
    """
    return ballot


NO_BALLOT = Ballot(round=0, node=0)
"""Lower than every ballot that a node can choose, because rounds start at 1."""

NO_POSITION = Position(NO_BALLOT, 0)
"""The position of a new slot: no ballot established, nothing written."""
