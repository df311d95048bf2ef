"""The walk with watchers over fixed seeds, and with planted bugs."""

from collections.abc import Callable

import pytest

from kvstore.cluster.replication import watches
from kvstore.cluster.replication.changes import SUPERSEDED
from kvstore.cluster.replication.feed import Feed, Joining
from kvstore.cluster.replication.outputs import CommittedChange, Outputs
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.seeds import chunks
from tests.simulation.walks.watch_walk import WatchedWorld

pytestmark = pytest.mark.long

PLANTED_SEEDS_MAX = 300


@pytest.fixture(autouse=True)
def logs_keep_everything(monkeypatch):
    """The walk compares what the watchers heard with the key log."""
    monkeypatch.setattr("kvstore.cluster.replication.retention.SLOT_ENTRIES_MAX", 1 << 40)


def walk(seeds: range) -> None:
    for seed in seeds:
        WatchedWorld(seed).run()


@pytest.mark.parametrize("seeds", chunks(80, size=20, quick=20))
def test_watchers_hear_all_once_and_in_order(seeds):
    walk(seeds)


def test_watchers_in_a_walk_hear_something() -> None:
    """Superseded values and changes of primaries must occur, or the walk proves little."""
    heard = superseded = ballots = 0
    for seed in range(20):
        world = WatchedWorld(seed)
        world.run()
        for listener in world.listeners:
            heard += len(listener.heard)
            ballots += len({changed.version[:12] for changed in listener.heard}) > 1
            superseded += sum(r == SUPERSEDED for c in listener.heard for _, r in c.changes)
    assert heard > 50
    assert ballots > 10
    assert superseded > 5


def join_at_once(patch: pytest.MonkeyPatch) -> None:
    """Operations in flight supersede others, although they may be lost."""
    make = watches._joining

    def bad(*arguments: object) -> Joining:
        joining: Joining = make(*arguments)  # type: ignore[arg-type]
        joining.goal = 0
        return joining

    patch.setattr("kvstore.cluster.replication.watches._joining", bad)


def tell_before_commit(patch: pytest.MonkeyPatch) -> None:
    """A change is told when it is proposed, not when it commits."""

    def bad(feed: Feed, committed: int, ballot: bytes, out: Outputs) -> None:
        for sequence, changes, _ in feed.pending:
            version = ballot + sequence.to_bytes(8, "big")
            out.watch_events.append(CommittedChange(feed.watchers, feed.number, version, changes))
        feed.pending.clear()
        feed._admit(committed, out)

    patch.setattr(Feed, "release", bad)


@pytest.mark.parametrize("plant", [join_at_once, tell_before_commit])
def test_a_planted_bug_is_found(
    plant: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    plant(monkeypatch)
    with pytest.raises(Violation):
        walk(range(PLANTED_SEEDS_MAX))
