"""Majorities and joint majorities: the arithmetic that safety rests on.

A quorum is a majority of *every* member set of the config (Ongaro, Consensus: Bridging Theory and
Practice, 2014, section 4.3). So any two quorums of one config share a member, and a quorum of a
joint config shares one with the quorums of the configs before and after it. Learners never count.
"""

from collections.abc import Container, Mapping

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.slot_config import SlotConfig


def is_quorum(nodes: Container[NodeId], config: SlotConfig) -> bool:
    """Return whether ``nodes`` include a majority of each member set in a slot's ``config``.

    A slot normally has one member set. During a membership change it has two, the old and the new
    one, as in the second example. The result is False if ``config`` has no member set.

    >>> from kvstore.cluster.replication.slot_config import SlotConfig
    >>> is_quorum({1, 2}, SlotConfig(((1, 2, 3),)))
    True
    >>> is_quorum({1, 2}, SlotConfig(((1, 2, 3), (3, 4, 5))))
    False
    """
    for members in config.sets:
        votes = 0  # a plain loop, because this runs for each read
        for node in members:
            if node in nodes:
                votes += 1
        if 2 * votes <= len(members):
            return False
    return bool(config.sets)


def committed_sequence(durable: Mapping[NodeId, int], config: SlotConfig) -> int:
    """Return the highest sequence number that a quorum of a slot's members has on disk.

    Operations up to that number are committed (rule 3 of `protocol.md`). The result is -1 if no
    quorum has acknowledged anything.

    ``durable`` maps each node to the last sequence number that it has acknowledged to the current
    primary. Nodes that have acknowledged nothing are missing from it.

    >>> from kvstore.cluster.replication.slot_config import SlotConfig
    >>> committed_sequence({1: 9, 2: 7}, SlotConfig(((1, 2, 3),)))
    7
    """
    lowest: int | None = None
    for members in config.sets:
        held = [durable.get(node, -1) for node in members]
        held.sort()
        reached = held[(len(members) - 1) // 2]
        if lowest is None or reached < lowest:
            lowest = reached
    return -1 if lowest is None else lowest
