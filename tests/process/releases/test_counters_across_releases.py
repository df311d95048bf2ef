"""`tx.incr` counts correctly in a cluster that has a node of release 0.6."""

from concurrent.futures import ThreadPoolExecutor
from itertools import count
from random import Random

import pytest

import kvstore
from kvstore.client.transactions import commits
from kvstore.cluster.operations import Conflict, Failed
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_6, running_from
from tests.support.cluster_processes import make_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long


def test_the_old_node_is_home_participant_and_replica(tmp_path, monkeypatch):
    def note(batch, outcome):
        if is_refused := refuses(batch, outcome):
            outcomes.add(type(outcome))
        return is_refused

    def add(pair):
        db.transact(lambda tx: [tx.incr(key) for key in pair])

    def count_a_round():
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(add, zip(keys, chance.sample(keys, len(keys)), strict=True)))
        assert db.get_many(keys) == dict.fromkeys(keys, 2 * next(rounds))
        return outcomes == {Failed, Conflict}

    rounds, chance = count(1), Random(1)
    outcomes, refuses = set(), commits._refuses_increment
    monkeypatch.setattr(commits, "_refuses_increment", note)
    cluster = make_cluster(tmp_path / "nodes", extra=["--slot-count", "16"])
    cluster.nodes[0].prefix = running_from(source_of(RELEASE_0_6, tmp_path / "source"))
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        keys = [f"n{number}" for number in range(30)]
        wait_for(count_a_round, "the old node has refused a request and has voted")
