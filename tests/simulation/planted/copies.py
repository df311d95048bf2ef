"""Bugs to plant in full copies (rule 11).

The bugs without a search only cost time. `test_slow_copies` and `tests.cluster.test_copy_order`
find them.
"""

from typing import Any

import pytest
from msgspec.structs import replace

from kvstore.cluster.replication import (
    candidate,
    copy_order,
    copying,
    difference,
    reconfigure,
    replica,
    transfer,
)
from kvstore.cluster.replication.resending import SentPage
from kvstore.cluster.replication.slot import Copy, Slot
from kvstore.cluster.scheduling import incoming_copies
from tests.simulation.planted.registry import Search, plant


@plant(Search.LONG_COPIES)
def copy_keeps_uncommitted_tail(patch: pytest.MonkeyPatch) -> None:
    """R11: a continued copy does not name the keys that only the old primary has changed."""
    good = transfer.touched_keys

    def bad(state: Slot, *rest: Any) -> list[bytes] | None:
        return good(state, *rest) if state.holds_state else []

    patch.setattr(transfer, "touched_keys", bad)


@plant(Search.LONG_COPIES)
def copy_skips_missed_records(patch: pytest.MonkeyPatch) -> None:
    """R11: a copy continues at the new position, without the records of the difference."""
    good = transfer.continue_copy

    def bad(slot: Slot, copy: Copy, sender: int, message: Any, ctx: Any) -> None:
        content = replace(message.content, changes=[])
        good(slot, copy, sender, replace(message, content=content), ctx)

    patch.setattr(transfer, "continue_copy", bad)
    patch.setattr(candidate, "continue_copy", bad)


@plant(Search.LONG_COPIES)
def copy_continues_without_its_log(patch: pytest.MonkeyPatch) -> None:
    """R11: a copy continues although the logs diverge within entries that it has not received."""
    patch.setattr(Copy, "has_log_after", lambda copy, common: True)


@plant(Search.LONG_COPIES)
def emptying_loses_the_position(patch: pytest.MonkeyPatch) -> None:
    """R11: an emptied member has no key-log entry, so it restarts at sequence 0."""
    good = copying.empty

    def bad(slot: Slot, ctx: Any) -> None:
        good(slot, ctx)
        ctx.store.drop_log(slot.prefix, slot.sequence, slot.sequence + 1)

    patch.setattr(copying, "empty", bad)


@plant(Search.LONG_COPIES)
def emptying_is_not_stored(patch: pytest.MonkeyPatch) -> None:
    """R11: after a restart, an emptied member counts as undamaged."""
    row = Slot.row
    patch.setattr(Slot, "row", lambda slot: replace(row(slot), damaged=False))


@plant(Search.LONG_COPIES)
def primary_alone_allows_emptying(patch: pytest.MonkeyPatch) -> None:
    """R11: a member deletes its content although only the primary is ahead of it."""
    patch.setattr(transfer, "others_hold", lambda slot, ballot, peer: slot.sequence)


@plant(search=None)
def slow_page_counts_as_lost(patch: pytest.MonkeyPatch) -> None:
    """R11: a page is sent again after a fixed time."""
    good = SentPage.answers

    def bad(page: SentPage, request: Any, now_ms: int) -> bool:
        return good(page, replace(request, echo=None), now_ms)

    patch.setattr(SentPage, "answers", bad)


@plant(search=None)
def silent_transfer_is_deleted(patch: pytest.MonkeyPatch) -> None:
    """R11: an unfinished copy or difference is deleted after a short silence."""
    for module in (difference, incoming_copies):
        patch.setattr(module, "FORGET_MS", difference.SILENCE_MS)


@plant(search=None)
def difference_resumes_with_first_page(patch: pytest.MonkeyPatch) -> None:
    """R11: a difference that waits keeps requesting its first page."""
    patch.setattr(replica, "resume", lambda *_: False)


@plant(search=None)
def all_copies_continue(patch: pytest.MonkeyPatch) -> None:
    """R11: no copy pauses for an older one."""
    patch.setattr(copy_order.CopyOrder, "put_last", lambda *_: None)


@plant(search=None)
def engine_gets_no_time_to_free(patch: pytest.MonkeyPatch) -> None:
    """R11: a copy counts as too large while replaced content still takes space."""
    patch.setattr(copy_order, "FREEING_MS", 0)


@plant(search=None)
def slow_learner_is_never_ready(patch: pytest.MonkeyPatch) -> None:
    """R14: a learner must be as fast as the quorum."""
    patch.setattr(reconfigure, "_end_round", lambda *_: False)
