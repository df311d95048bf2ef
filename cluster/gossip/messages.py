"""The messages of the failure detector. Each of them also carries updates about members."""

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.gossip.members import MemberUpdate


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """A probe that checks whether the receiver is alive; its `PingAck` repeats ``number``."""

    number: int
    updates: list[MemberUpdate]


class PingReq(msgspec.Struct, frozen=True, array_like=True, tag=41, gc=False):
    """An indirect probe: asks the receiver to ping the member ``target`` for the sender.

    If ``target`` answers, the receiver sends back a `PingAck` that repeats ``number``.
    """

    number: int
    target: NodeId
    updates: list[MemberUpdate]


class PingAck(msgspec.Struct, frozen=True, array_like=True, tag=42, gc=False):
    """The answer to a `Ping` or `PingReq`: the probed member is alive.

    ``number`` repeats the number of the request.
    """

    number: int
    updates: list[MemberUpdate]


class PingNack(msgspec.Struct, frozen=True, array_like=True, tag=43, gc=False):
    """The reply to an indirect probe (`PingReq`) whose target did not answer in time.

    The requesting node learns that its own network connection works, so the fault is probably the
    target's. This message is part of Lifeguard, an extension of the SWIM gossip protocol.
    """

    number: int
    updates: list[MemberUpdate]


GossipMessage = Ping | PingReq | PingAck | PingNack
"""Every message of gossip."""
