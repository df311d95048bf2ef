"""Bugs in elections and their timers. Each has a directed test that notices it."""

import pytest

from kvstore.cluster.replication import candidate, slow_nodes
from kvstore.cluster.replication.slot import Primary
from kvstore.cluster.replication.speeds import Speeds
from kvstore.cluster.scheduling import succession, takeovers
from tests.simulation.planted.registry import plant
from tests.simulation.runtime.disk import DiskCommit


@plant(search=None)
def timers_ignore_fsyncs(patch: pytest.MonkeyPatch) -> None:
    """R37: timers allow no time for fsyncs."""
    patch.setattr(Speeds, "step_ms", lambda *_: 0)


@plant(search=None)
def election_time_does_not_grow(patch: pytest.MonkeyPatch) -> None:
    """R37: a failed election gives the next one no more time."""
    patch.setattr(takeovers, "CANDIDATE_TIMEOUT_FACTOR", 1)


@plant(search=None)
def lifetime_mean_of_fsyncs(patch: pytest.MonkeyPatch) -> None:
    """R37: a node reports the mean of all its fsyncs."""
    patch.setattr(DiskCommit, "recent_sync_s", lambda c: c.sync_seconds_total / max(c.syncs, 1))


@plant(search=None)
def primary_supports_no_candidate(patch: pytest.MonkeyPatch) -> None:
    """R10: a primary grants no pre-vote, even if it reaches no quorum."""
    right = candidate.leader_with_quorum
    patch.setattr(
        candidate,
        "leader_with_quorum",
        lambda slot, ctx: ctx.me if isinstance(slot.role, Primary) else right(slot, ctx),
    )


@plant(search=None)
def growth_survives_a_reconnection(patch: pytest.MonkeyPatch) -> None:
    """R37: an election whose messages were lost keeps its long timeout."""
    patch.setattr(takeovers.Takeovers, "reset_timeouts", lambda _: None)


@plant(search=None)
def outlier_is_slow_at_once(patch: pytest.MonkeyPatch) -> None:
    """R38: the first node that notices a common slowdown loses its slots."""
    patch.setattr(slow_nodes, "SUSPECT_MS", 0)


@plant(search=None)
def slow_primary_is_replaced_without_a_fast_quorum(patch: pytest.MonkeyPatch) -> None:
    """R38: a slow primary is replaced although each write needs it."""
    patch.setattr(succession, "is_quorum", lambda *_: True)


@plant(search=None)
def demotion_ends_at_once(patch: pytest.MonkeyPatch) -> None:
    """R38: a node gets its slots back as soon as it is fast."""
    patch.setattr(slow_nodes, "RECOVERY_MS", 0)


@plant(search=None)
def demotion_never_ends(patch: pytest.MonkeyPatch) -> None:
    """R38: a node that was slow never gets its slots back."""
    patch.setattr(slow_nodes, "RECOVERY_MS", 10**9)
