"""The messages between the replicas of a slot: one frozen record for each meaning.

The union `SlotMessage` is closed, and every dispatch over it is checked for exhaustiveness, so a
new message does not type-check until it is handled. A node sends the messages of all its slots to a
peer in one frame per tick (`kvstore.wire.protocol.SlotMessages`). Rule numbers refer to
`docs/internals/protocol.md`.

Releases before 0.5 neither send nor read ``long_begin``, and are never sent a page of a difference.

Any message may be lost, delayed or delivered twice. Every handler must be correct in these cases
too.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from kvstore.cluster.ballot import Ballot, NodeId, Position
from kvstore.cluster.limits import SLOT_COUNT_MAX
from kvstore.cluster.replication.key_log import Run
from kvstore.cluster.replication.slot_config import SlotConfig
from kvstore.cluster.replication.steps import StepBody

SlotNumber = Annotated[int, msgspec.Meta(ge=0, le=SLOT_COUNT_MAX)]
"""Checked while a frame is decoded. The highest possible number is the system slot."""


class Malformed(ValueError):
    """A message that no node of this cluster can have sent.

    It names an unknown slot, or its fields do not fit together.
    """


Change = tuple[bytes, bytes | None]
"""A key and its new record, or None where the key is deleted (rule 8)."""


class Accept(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """The primary's request to a replica to store the next operation (R1).

    ``entry`` is the encoded key-log entry. ``long_begin`` is the new start of the key log if the
    operation changes it, otherwise None (R20).
    """

    slot: SlotNumber
    ballot: Ballot
    sequence: int
    entry: bytes
    changes: list[Change]
    config: SlotConfig | None = None
    long_begin: int | None = None


class Ack(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """The sender has fsynced everything up to ``sequence`` in this ballot (R2)."""

    slot: SlotNumber
    ballot: Ballot
    sequence: int


class Acks(msgspec.Struct, frozen=True, array_like=True, tag=23, gc=False):
    """The acknowledgements of many slots in one message, as parallel lists.

    Only the rounds of the ballots are sent, because their node is always the receiver.
    """

    slots: list[SlotNumber]
    rounds: list[int]
    sequences: list[int]


class Refuse(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """The sender has promised a higher ballot (R2, R9)."""

    slot: SlotNumber
    promised: Ballot


class Gap(msgspec.Struct, frozen=True, array_like=True, tag=4, gc=False):
    """A replica's report that it has missed operations and needs a state transfer (R11).

    ``position`` and ``runs`` describe its copy. ``position`` is None if the sender holds no valid
    state; ``left_at`` is then the position at which it left the slot (R15).
    """

    slot: SlotNumber
    ballot: Ballot
    position: Position | None
    runs: tuple[Run, ...]
    left_at: Position
    long_begin: int = 0


class Ask(msgspec.Struct, frozen=True, array_like=True, tag=5, gc=False):
    """A pre-vote request: ask whether the receiver would promise this ballot (R9).

    It changes no state, so a candidate that cannot win learns this without disturbing the slot.
    """

    slot: SlotNumber
    ballot: Ballot
    position: Position
    """The candidate's own position."""


class Willing(msgspec.Struct, frozen=True, array_like=True, tag=6, gc=False):
    """A granted pre-vote (`Ask`): the sender would promise this ballot."""

    slot: SlotNumber
    ballot: Ballot


class Prepare(msgspec.Struct, frozen=True, array_like=True, tag=7, gc=False):
    """Ask for a promise to this ballot (R9). Sent after the candidate's own promise is durable."""

    slot: SlotNumber
    ballot: Ballot


class Promise(msgspec.Struct, frozen=True, array_like=True, tag=8, gc=False):
    """The sender accepts no ballot lower than this one, and holds this state (R9).

    Sent after the fsync.
    """

    slot: SlotNumber
    ballot: Ballot
    position: Position
    config: SlotConfig
    runs: tuple[Run, ...]
    damaged: bool = False
    """The sender's content is damaged, so no candidate may copy it (R9, R18)."""
    long_begin: int = 0


class Pull(msgspec.Struct, frozen=True, array_like=True, tag=9, gc=False):
    """A candidate's request to the most up-to-date replica to send its state (R9, R11).

    ``common`` is the newest entry that both key logs share, and ``keys`` are those that the
    candidate changed after it.
    """

    slot: SlotNumber
    ballot: Ballot
    position: Position
    common: int | None
    keys: list[bytes]


class TailQuery(msgspec.Struct, frozen=True, array_like=True, tag=10, gc=False):
    """Ask a replica whose log has diverged which keys it changed after ``common`` (R11).

    ``common`` is in both logs as long as the replica stays at position ``base``.
    """

    slot: SlotNumber
    ballot: Ballot
    base: Position
    common: int


class Tail(msgspec.Struct, frozen=True, array_like=True, tag=11, gc=False):
    """The keys that a replica changed after its log diverged, in answer to a `TailQuery`.

    The answer is valid only while the sender stays at ``position``.
    """

    slot: SlotNumber
    ballot: Ballot
    position: Position
    common: int
    keys: list[bytes]


class Content(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An incremental state transfer, or a page of it: the changes since a common entry (R11).

    ``entries`` are the ``(sequence, encoded entry)`` after ``common``; in a later page, after
    ``after``. All of it was read at ``position``. If the entries end before that, a page follows.
    """

    common: int
    position: Position
    config: SlotConfig
    runs: tuple[Run, ...]
    entries: list[tuple[int, bytes]]
    changes: list[Change]
    long_begin: int = 0
    after: int | None = None

    @property
    def is_last(self) -> bool:
        """Whether this is the last page of the incremental state transfer."""
        return not self.entries or self.entries[-1][0] >= self.position.sequence


class Pulled(msgspec.Struct, frozen=True, array_like=True, tag=12, gc=False):
    """An incremental state transfer to a candidate, in answer to its `Pull` (R9).

    It is valid only while the candidate is at position ``base``.
    """

    slot: SlotNumber
    ballot: Ballot
    base: Position
    content: Content


class Install(msgspec.Struct, frozen=True, array_like=True, tag=13, gc=False):
    """An incremental state transfer from the primary to a member or learner (R11).

    It is valid only while the receiver is at position ``base``.
    """

    slot: SlotNumber
    ballot: Ballot
    base: Position
    content: Content


class More(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Ask for the next page of an incremental state transfer, after the entry ``after`` (R11).

    ``read_at`` is the source's sequence when it read the previous page. Without ``after``, the
    transfer is too large, and the sender asks for a full copy instead.
    """

    slot: SlotNumber
    ballot: Ballot
    base: Position
    common: int
    after: int | None
    read_at: int


class Head(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The metadata in the first page of a full copy of a slot (R11).

    ``entries`` are the key log from its start, as many as fit into a message.
    """

    position: Position
    config: SlotConfig
    runs: tuple[Run, ...]
    entries: list[tuple[int, bytes]]
    long_begin: int = 0


class Chunk(msgspec.Struct, frozen=True, array_like=True, tag=19, gc=False):
    """One page of a whole copy: the records after the key ``after``, as of sequence ``at`` (R11).

    The first page has the ``head``. If the key log did not fit into it, pages with only ``entries``
    come before the records. Sent by the primary or candidate of ``ballot``, or to that candidate.
    """

    slot: SlotNumber
    ballot: Ballot
    head: Head | None
    at: int
    after: bytes
    changes: list[Change]
    more: bool
    entries: list[tuple[int, bytes]] = []


class Fetch(msgspec.Struct, frozen=True, array_like=True, tag=20, gc=False):
    """Ask for the next page of a whole copy: the records after the key ``after`` (R11).

    With ``logged``, ask for the key log after that sequence; it comes before the records.
    """

    slot: SlotNumber
    ballot: Ballot
    after: bytes
    logged: int | None = None


class Establish(msgspec.Struct, frozen=True, array_like=True, tag=14, gc=False):
    """Tell a replica to follow this ballot's primary, if its data is at position ``base`` (R9).

    ``newest`` is the sender's last sequence.
    """

    slot: SlotNumber
    ballot: Ballot
    base: Position
    newest: int


class Confirm(msgspec.Struct, frozen=True, array_like=True, tag=15, gc=False):
    """Ask whether the receiver has promised a higher ballot in any of these slots (R6).

    One message serves all reads of a tick. ``slots`` has two bytes for the number of each slot, and
    ``rounds`` four for the round of its ballot. The node of all these ballots is the sender.
    """

    number: int
    slots: bytes
    rounds: bytes


class Confirmed(msgspec.Struct, frozen=True, array_like=True, tag=16, gc=False):
    """The answer to a `Confirm`: the sender has promised no higher ballot, except in some slots.

    ``denied`` has two bytes for each exception. In these slots the sender has promised a higher
    ballot, or holds no state.
    """

    number: int
    denied: bytes


class HandOver(msgspec.Struct, frozen=True, array_like=True, tag=17, gc=False):
    """Ask the receiver to take over the slot now (R10).

    The sender is the primary of this ballot. Its writes are committed, and it holds new requests
    until the receiver leads.
    """

    slot: SlotNumber
    ballot: Ballot


class Retiring(msgspec.Struct, frozen=True, array_like=True, tag=21, gc=False):
    """The sender is about to stop and hands over its slots; it must not be given others (R10)."""

    node: NodeId


class Drop(msgspec.Struct, frozen=True, array_like=True, tag=18, gc=False):
    """Tell a node to drop its copy, because this committed config does not include it (R15)."""

    slot: SlotNumber
    position: Position
    config: SlotConfig


class Surplus(msgspec.Struct, frozen=True, array_like=True, tag=22, gc=False):
    """Ask a slot's leader whether the sender is no longer a member and may drop its copy (R15).

    A node asks this when the topology does not assign the slot to it.
    """

    slot: SlotNumber


class Compare(msgspec.Struct, frozen=True, array_like=True, tag=31, gc=False):
    """Ask for the digest of the records in ``[begin, end)`` at this position (R18).

    An empty ``end`` means the end of the slot; then the digest covers config and recent key log
    too. ``begin`` may also name a page of a long key log (`scheduling.digest`).
    ``rows`` is the number of records that the sender has there.
    """

    slot: SlotNumber
    ballot: Ballot
    sequence: int
    begin: bytes
    end: bytes
    rows: int


class Compared(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """A replica's digest of a key range, or the damage it found there, in answer to `Compare`.

    If both digest and damage are empty, the sender was at another position and could not compare.
    """

    slot: SlotNumber
    ballot: Ballot
    sequence: int
    begin: bytes
    digest: bytes
    damage: str


class Condemn(msgspec.Struct, frozen=True, array_like=True, tag=33, gc=False):
    """The primary tells a replica that its copy is damaged and will be replaced (R18).

    ``number`` grows with each of these messages, so that a late one does not condemn the new copy.
    With ``failed``, a record in the range was unreadable or failed its checksum, which the receiver
    can verify; otherwise its digest differed from the other copies.
    """

    slot: SlotNumber
    ballot: Ballot
    number: int
    failed: bool
    begin: bytes
    end: bytes
    rows: int


class Space(msgspec.Struct, frozen=True, array_like=True, tag=34, gc=False):
    """Whether the sender is short of disk space (`replication.space`)."""

    full: bool
    """The sender refuses operations that make a slot larger."""
    reserve_used: bool
    """The sender also refuses state transfers, because its disk reserve is used up."""


class Step(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False):
    """A transaction message (`replication.steps`), addressed to the primary of ``slot``.

    A node that does not lead the slot forwards the message, unless it was forwarded before.
    """

    slot: SlotNumber
    body: StepBody
    is_relayed: bool = False


NodeMessage = Ack | Acks | Confirm | Confirmed | Retiring | Space | Step
"""The messages that are handled per node and not per slot: they concern many slots, or no slot, or
a slot of which the receiver may have no copy."""

SlotMessage = (
    NodeMessage
    | Accept
    | Refuse
    | Gap
    | Ask
    | Willing
    | Prepare
    | Promise
    | Pull
    | TailQuery
    | Tail
    | Pulled
    | Install
    | More
    | Chunk
    | Fetch
    | Establish
    | HandOver
    | Drop
    | Surplus
    | Compare
    | Compared
    | Condemn
)


def in_columns(messages: list[SlotMessage]) -> list[SlotMessage]:
    """Merge several `Ack` messages into one `Acks`; return any other list of messages unchanged."""
    if len(messages) == 1 or {*map(type, messages)} != {Ack}:
        return messages
    acks = Acks(slots=[], rounds=[], sequences=[])
    for ack in messages:  # faster than three calls of `map`
        acks.slots.append(ack.slot)  # type: ignore[union-attr]
        acks.rounds.append(ack.ballot.round)  # type: ignore[union-attr]
        acks.sequences.append(ack.sequence)  # type: ignore[union-attr]
    return [acks]
