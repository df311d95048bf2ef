"""The config of a slot: which nodes are its members, and which are becoming members.

The config is part of the slot's replicated state and changes only through operations of the slot
itself (rules 13 to 15). It holds one member set, or two while the members change, and the
*learners*: nodes that receive everything but do not count for a quorum. A member set is ordered by
preference: its first reachable member should be the primary (rule 10).
"""

from functools import lru_cache

import msgspec

from kvstore.cluster.ballot import NodeId


class SlotConfig(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A slot's membership: its voting members in order of preference, and non-voting learners.

    There is one member set, or two (old and new) during a change by joint consensus.
    """

    sets: tuple[tuple[NodeId, ...], ...]
    learners: tuple[NodeId, ...] = ()

    @property
    def members(self) -> tuple[NodeId, ...]:
        """All voting members of the slot, each listed once, in order of preference.

        During a membership change, the new member set comes first, then the nodes being removed.
        """
        if len(self.sets) == 1:
            return self.sets[0]
        return tuple(dict.fromkeys(node for members in reversed(self.sets) for node in members))

    @property
    def everyone(self) -> tuple[NodeId, ...]:
        """The nodes to which the primary sends every operation: members first, then learners.

        Learners are replicas without a vote. See rule 1 of `protocol.md`.
        """
        if not self.learners:
            return self.members
        return self.members + tuple(n for n in self.learners if n not in self.members)


@lru_cache(maxsize=4_096)
def shared(config: SlotConfig) -> SlotConfig:
    """Intern a config: return the same object for all equal configs.

    Thousands of slots have few different configs. Sharing the objects saves memory and lets callers
    cache results by identity.
    """
    return config


NO_CONFIG = SlotConfig(())
"""The config at a node that holds no state for the slot."""
