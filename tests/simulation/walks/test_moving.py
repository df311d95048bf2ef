"""The random walk with changing members, over fixed seeds.

`tests/cluster/test_rules_membership.py` tests the details of each rule. A random walk meets them
too rarely to test them within seconds.
"""

import pytest

from kvstore.cluster.replication import transfer
from tests.simulation.seeds import chunks
from tests.simulation.walks.moving import MovingWorld

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seeds", chunks(60, size=10, quick=20))
def test_moving_walks_keep_the_invariants(seeds):
    _walk(seeds)


def test_copies_of_many_pages_keep_the_invariants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transfer, "CHUNK_BYTES", 1)
    _walk(range(1_000, 1_010))


def test_a_seed_is_one_walk() -> None:
    assert MovingWorld(11).run() == MovingWorld(11).run()


def _walk(seeds: range) -> None:
    for seed in seeds:
        MovingWorld(seed).run()
