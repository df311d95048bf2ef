"""What transactions need from the `SlotTable`, which is in a higher layer."""

from collections.abc import Iterable
from typing import Protocol

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.replication.reads import Reads
from kvstore.cluster.replication.slot import Call, Slot
from kvstore.cluster.replication.store import Damage


class Repairs(Protocol):
    """The interface for reporting damaged data, so that it is repaired.

    See rule 18 of `protocol.md`.
    """

    def on_damage(self, slot: Slot, begin: bytes, detail: str) -> bool:
        """Start repairing a slot whose local copy is damaged at the key ``begin``.

        ``detail`` describes the damage. Return whether another node may have an undamaged copy.
        """

    def answer_damaged(self, slot: Slot, call: Call, damage: Damage) -> None:
        """Retry a call that read damaged data, or fail the call if no good replica exists."""


class Host(Protocol):
    """The part of `SlotTable` that transactions use: this node's slots, and routing."""

    slots: list[Slot | None]
    reads: Reads

    @property
    def scrub(self) -> Repairs:
        """The component that repairs damaged data."""

    def leader_of(self, number: int) -> NodeId | None:
        """Return the node that leads the slot, if it is known and can be reached."""

    def leaders_of(self, numbers: Iterable[int]) -> list[NodeId | None]:
        """Return `leader_of` for each of many slots."""

    def route(self, number: int) -> NodeId | None:
        """Return the node to send requests for slot ``number`` to, or None if there is none.

        If the slot has no primary and this node is the next candidate, this node also starts to
        take over as the primary.
        """

    def commit_ms(self, numbers: Iterable[int]) -> int:
        """Return the time to allow for the fsyncs of a commit in the slowest of these slots."""

    def has_unknown_speed(self, number: int) -> bool:
        """Whether a slot's primary needs a member that this node cannot reach."""

    def missing_members(self, number: int) -> tuple[int, int]:
        """Return the number of unreachable members of a slot, and the number of all members."""

    def replay(self, held: list[Call]) -> None:
        """Resubmit queued client requests in order.

        Requests that this node cannot execute are routed again.
        """
