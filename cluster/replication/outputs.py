"""What the core asks the node to do, collected during one tick.

The node must keep this order (compare ``Ready`` in etcd/raft). First it writes the tick's store
batch. The messages in ``send`` may leave at the same time (rule 1). The messages in ``after_fsync``
leave, in order, only when an fsync that began after the batch was written has succeeded. Messages
to the node itself come back to the core in the same way, so a primary counts itself under the same
conditions as its followers (rule 2).

``answers`` need no fsync of this node: the writes that they report are already durable on a quorum,
and other answers need no durability.
"""

from collections import defaultdict
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import msgspec

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.operations import Result, Validation
from kvstore.cluster.replication.changes import Change, WatchState
from kvstore.cluster.replication.messages import SlotMessage
from kvstore.cluster.replication.steps import CoordinationId

Ticket = Any
"""Identifies the caller to the node; the core does not look inside."""

Records = list[bytes | None]
"""The record of each key, None where the key does not exist."""


@dataclass(slots=True)
class SnapshotResults:
    """The answer to a snapshot read: `Found` or `Absent` for each of its first keys (rule 39)."""

    results: list[Result]
    count: int
    """How many of these results are known to be from one moment."""


@dataclass(slots=True)
class Redirect:
    """An operation that this node must route again, usually because it no longer leads the slot.

    If ``started`` is set, the operation may already be in the slot's log. The node must then mark
    it as a retry when it resends it (rule 4 of `protocol.md`).
    """

    ticket: Ticket
    started: bool


Watcher = Any
"""Identifies a watcher to the node; the core only compares it by identity."""


@dataclass(slots=True)
class CommittedChange:
    """The version and the changes of a committed operation, to be sent to ``watchers``."""

    watchers: tuple[Watcher, ...]
    slot: int
    version: bytes
    changes: list[Change]


@dataclass(slots=True)
class WatchNotice:
    """Tells a watcher the state of its watch on one slot."""

    watcher: Watcher
    slot: int
    state: WatchState
    sequence: int


class Finding(NamedTuple):
    """A report that the copy of ``slot`` on ``node`` is damaged.

    ``begin`` is the start of the key range in which the damage was found, and ``detail`` describes
    the damage. ``node`` is 0 if the copies differ and it is unknown which of them is damaged.
    """

    slot: int
    node: NodeId
    begin: bytes
    detail: str


class RangeValidation(NamedTuple):
    """Asks the node to validate a coordination's ranges for `Transactions.on_validated`."""

    id: CoordinationId
    ranges: list[Validation]
    timeout_ms: int


_lists_by_node: partial[defaultdict[NodeId, list[SlotMessage]]] = partial(defaultdict, list)


class Outputs(msgspec.Struct):
    """What the node must do after one tick of the protocol: messages to send, answers, events."""

    send: defaultdict[NodeId, list[SlotMessage]] = msgspec.field(default_factory=_lists_by_node)
    after_fsync: defaultdict[NodeId, list[SlotMessage]] = msgspec.field(
        default_factory=_lists_by_node
    )
    answers: list[tuple[Ticket, Result | SnapshotResults]] = []
    found: list[tuple[Ticket, Records | None]] = []
    """Answers to batched gets (`Reads.join_gets`). None means that they must be routed again."""
    redirects: list[Redirect] = []
    leads_changed: set[int] = set()
    """Slots that this node began or ceased to serve in this tick."""
    watch_events: list[CommittedChange | WatchNotice] = []
    """In the order in which each watcher must receive them."""
    alarms: list[Finding] = []
    """Damage found in this tick, which operators must hear about (R18)."""
    waited: list[Ticket] = []
    """Calls that began to wait for a lock, a pause or a drain, and writes that the key log answers.
    Their delay, long or short, says nothing about overload."""
    validations: list[RangeValidation] = []
    finished_keys: list[bytes] = []
    """Keys whose intents were reported as committed in this tick (R26)."""
