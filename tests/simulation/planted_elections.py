"""Bugs in elections and their timers. Each has a directed test that notices it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.cluster.replication import candidate
from kvstore.cluster.replication.slot import Primary
from kvstore.cluster.replication.speeds import Speeds
from kvstore.cluster.scheduling import takeovers
from tests.simulation.disk import DiskCommit

if TYPE_CHECKING:
    import pytest


def timers_ignore_fsyncs(patch: pytest.MonkeyPatch) -> None:
    """R37: timers allow no time for fsyncs."""
    patch.setattr(Speeds, "step_ms", lambda *_: 0)


def election_time_does_not_grow(patch: pytest.MonkeyPatch) -> None:
    """R37: a failed election gives the next one no more time."""
    patch.setattr(takeovers, "CANDIDATE_TIMEOUT_FACTOR", 1)


def lifetime_mean_of_fsyncs(patch: pytest.MonkeyPatch) -> None:
    """R37: a node reports the mean of all its fsyncs."""
    patch.setattr(DiskCommit, "recent_sync_s", lambda c: c.sync_seconds_total / max(c.syncs, 1))


def primary_supports_no_candidate(patch: pytest.MonkeyPatch) -> None:
    """R10: a primary grants no pre-vote, even if it reaches no quorum."""
    right = candidate.leader_with_quorum
    patch.setattr(
        candidate,
        "leader_with_quorum",
        lambda slot, ctx: ctx.me if isinstance(slot.role, Primary) else right(slot, ctx),
    )
