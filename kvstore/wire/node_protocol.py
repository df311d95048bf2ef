"""The messages that only nodes send, and a node's decoder of all messages.

They stand apart from `protocol` so that a client imports nothing of the replication protocol.
"""

from functools import cache
from typing import Annotated

import msgspec

from kvstore.cluster.gossip.messages import GossipMessage
from kvstore.cluster.limits import (
    FRAME_BYTES_MAX,
)
from kvstore.cluster.operations import Failed
from kvstore.cluster.replication.connectivity import LinkReport
from kvstore.cluster.replication.messages import SlotMessage
from kvstore.cluster.replication.speeds import SpeedReport
from kvstore.cluster.topology.changes import TopologyChange
from kvstore.cluster.topology.starts import Start
from kvstore.wire.frames import MALFORMED, FrameDecoder, FrameError
from kvstore.wire.protocol import (
    CompactionQuery,
    Hello,
    LossQuery,
    LossReply,
    PausedRead,
    Refused,
    Report,
    ReportQuery,
    Request,
    Response,
    RouteQuery,
    Routes,
    SnapshotQuery,
    SnapshotReply,
    SnapshotResponse,
    Watch,
    Watched,
    Welcome,
)

MESSAGES_MAX = 262_144
"""Limit on the messages in one `SlotMessages`; this many messages of 64 bytes fill a frame."""


class Leads(msgspec.Struct, frozen=True, array_like=True, tag=80):
    """A message that lists the slots whose primary is the sending node.

    A node sends it to a peer when their connection opens, and after the list or a report changes.

    Attributes:
        complete: True if ``slots`` is the whole list; False if it has only the additions.
        slots: The slot numbers, two bytes each.
        positions: Each slot's log position (ballot and committed sequence number), 20 bytes each.
        lost: The slots for which the sender is no longer the primary, two bytes each.
        links: The sender's missing connections (rule 13 of `protocol.md`). None from a node that
            is leaving the cluster.
        speed: The sender's measurements (rule 37).
    """

    complete: bool
    slots: bytes
    positions: bytes
    lost: bytes
    links: LinkReport | None = None
    speed: SpeedReport | None = None


class SlotMessages(msgspec.Struct, frozen=True, array_like=True, tag=81):
    """The replication messages that one node sends to another in one event loop iteration."""

    messages: Annotated[list[SlotMessage], msgspec.Meta(max_length=MESSAGES_MAX)]


class LargeSlotMessages(SlotMessages, frozen=True, array_like=True, tag=81):
    """`SlotMessages` that arrived in a large frame, and so might contain large values."""


class Packed(msgspec.Struct, frozen=True, array_like=True, tag=86):
    """A `SlotMessages` frame, compressed with zlib (`kvstore.wire.packing`).

    This is used for the messages that bring a replica up to date.
    """

    data: bytes


class Gossip(msgspec.Struct, frozen=True, array_like=True, tag=82):
    """A message of the gossip failure detector, with some facts about the sending node.

    Attributes:
        epoch: The version number of the sender's topology (rule 17 of `protocol.md`).
        start: Identifies the current run of the sender's process (`topology.starts`).
        room_bytes: The sender's free disk space, not counting the space that it keeps in reserve.
        disk: An id that is equal for nodes on the same disk; 0 if unknown.
        unix_ms: The clock of the sender's machine (rule 50).
        sent_ms: The sender's monotonic time.
        asked_ms: The ``sent_ms`` of the message that this one answers.
    """

    message: GossipMessage
    epoch: int = 0
    start: Start | None = None
    room_bytes: int | None = None
    disk: int = 0
    unix_ms: int = 0
    sent_ms: int = 0
    asked_ms: int | None = None


class Founding(msgspec.Struct, frozen=True, array_like=True, tag=83):
    """A message by which the nodes that create a new cluster exchange its initial topology.

    The request and its answer both have this type. See rule 16 of `protocol.md`.

    Attributes:
        topology: The encoded topology; empty to ask for it.
        node: The sender's own entry for the topology (an encoded `topology.document.Node`).
        founders: In an answer, the sender's ``--founders``.
    """

    topology: bytes
    node: bytes
    founders: tuple[str, ...] = ()


class TopologyQuery(msgspec.Struct, frozen=True, array_like=True, tag=84):
    """Ask a node for the newest topology that it knows."""


# This message is sent unasked because a node with an old topology may have nobody to ask: all the
# nodes that it knows may be gone.
class TopologyDocument(msgspec.Struct, frozen=True, array_like=True, tag=85):
    """A message with the newest cluster topology that the sender knows (rule 17 of `protocol.md`).

    It is the answer to a `TopologyQuery`. A node also sends it unasked when it and the receiver
    disagree about who is a member. For example, that is how a removed node learns of its removal
    when it reconnects.

    Attributes:
        topology: The encoded topology (`topology.document`). Only in the answer to a query does it
            include changes of node addresses that are not committed yet.
        arrived: Whether all slots whose primary is the sender have finished moving to the nodes
            that the topology assigns to them. Set only in the answer to a query.
    """

    topology: bytes
    arrived: bool = False


class ChangeTopology(msgspec.Struct, frozen=True, array_like=True, tag=88):
    """Change the topology: sent for an operator's command, or by a node that wants to join."""

    id: int
    change: TopologyChange


class TopologyChanged(msgspec.Struct, frozen=True, array_like=True, tag=89):
    """The answer to `ChangeTopology`: the resulting topology, or the error in ``failed``."""

    id: int
    topology: bytes
    failed: Failed | None = None


class TableNames(msgspec.Struct, frozen=True, array_like=True, tag=97):
    """Names of tables (`node.routing.table_guard`). Nodes of 0.13 cannot decode this message.

    Attributes:
        version: The version of the definition, if a node has just read it; empty in the list that
            opens a connection.
        confirms: Whether the sender has learned these names from the receiver.
    """

    names: tuple[bytes, ...]
    version: bytes = b""
    confirms: bool = False


Frame = (
    Hello
    | Welcome
    | Refused
    | Request
    | Response
    | SnapshotResponse
    | PausedRead
    | RouteQuery
    | Routes
    | ReportQuery
    | Report
    | CompactionQuery
    | SnapshotQuery
    | SnapshotReply
    | Leads
    | SlotMessages
    | Packed
    | Gossip
    | Founding
    | TopologyQuery
    | TopologyDocument
    | Watch
    | Watched
    | ChangeTopology
    | TopologyChanged
    | LossQuery
    | LossReply
    | TableNames
)


@cache
def _decoder() -> msgspec.msgpack.Decoder[Frame]:
    """Build the decoder on first use. That is slow, and a private store receives no frames."""
    return msgspec.msgpack.Decoder(Frame)


def decode_frame(body: bytes) -> Frame:
    """Decode a message from the body of a frame.

    The message's values (`msgspec.Raw`) point into ``body``. So ``body`` must not be a view of a
    receive buffer that will be reused.

    Raises:
        FrameError: it is not MessagePack, nested too deeply, or not a message of this protocol; the
            text says where.
    """
    try:
        return _decoder().decode(body)
    except MALFORMED as error:
        raise FrameError(f"not a message of this protocol: {error}") from error


def _decode_large(body: bytes) -> Frame:
    frame = decode_frame(body)
    return LargeSlotMessages(frame.messages) if type(frame) is SlotMessages else frame


def node_decoder(
    *, expect_magic: bool = False, frame_bytes_max: int = FRAME_BYTES_MAX
) -> FrameDecoder[Frame]:
    """Return a decoder for one connection that accepts every message."""
    return FrameDecoder(
        _decoder().decode, _decode_large, expect_magic=expect_magic, frame_bytes_max=frame_bytes_max
    )
