"""Bugs to plant in full copies (rule 11). `tests.simulation.long_copies` finds them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from msgspec.structs import replace

from kvstore.cluster.replication import candidate, transfer
from kvstore.cluster.replication.slot import Copy, Slot

if TYPE_CHECKING:
    import pytest

    from tests.simulation.planted import Plant


def copy_keeps_uncommitted_tail(patch: pytest.MonkeyPatch) -> None:
    """R11: a continued copy does not name the keys that only the old primary has changed."""
    good = transfer.touched_keys

    def bad(state: Slot, *rest: Any) -> list[bytes] | None:
        return good(state, *rest) if state.holds_state else []

    patch.setattr(transfer, "touched_keys", bad)


def copy_skips_missed_records(patch: pytest.MonkeyPatch) -> None:
    """R11: a copy continues at the new position, without the records of the difference."""
    good = transfer.continue_copy

    def bad(slot: Slot, copy: Copy, sender: int, message: Any, ctx: Any) -> None:
        content = replace(message.content, changes=[])
        good(slot, copy, sender, replace(message, content=content), ctx)

    patch.setattr(transfer, "continue_copy", bad)
    patch.setattr(candidate, "continue_copy", bad)


def copy_continues_without_its_log(patch: pytest.MonkeyPatch) -> None:
    """R11: a copy continues although the logs diverge within entries that it has not received."""
    patch.setattr(Copy, "has_log_after", lambda copy, common: True)


OF_COPIES: list[Plant] = [
    copy_keeps_uncommitted_tail,
    copy_skips_missed_records,
    copy_continues_without_its_log,
]
