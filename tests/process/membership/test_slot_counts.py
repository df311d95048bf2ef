"""A cluster keeps the number of slots of its founding, whatever its nodes are told later."""

import subprocess
import sys

import pytest

import kvstore
from kvstore.cluster.limits import FOUNDING_SLOT_COUNT_DEFAULT
from scripts.common.cluster import running
from scripts.common.earlier_release import RELEASE_0_4, running_from
from tests.support.cluster_processes import command_here, make_cluster, running_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S

KEYS = {f"k{number}": number for number in range(1_000)}

OLD_PROGRAM = """
import sys, kvstore
with kvstore.connect(sys.argv[1], timeout=60) as db, db.watch("old") as watch:
    db.put_many({f"old{n}": n for n in range(100)})
    assert len({next(watch).key for _ in range(100)}) == 100
with kvstore.connect(sys.argv[1], timeout=60) as db:
    assert db.get("k7") == 7
    assert len(dict(db.scan("k"))) == 1_000
"""


def slot_counts(cluster):
    return {node.fetch("/v1/cluster", WAIT_S)["slot_count"] for node in cluster.nodes}


@pytest.mark.long
def test_a_restart_keeps_the_slots_and_a_restore_changes_them(tmp_path):
    folder = str(tmp_path / "backups")
    with running_cluster(tmp_path / "few", 1, ["--slot-count", "16"]) as few:
        with kvstore.connect(few.url, timeout=WAIT_S) as db:
            db.put_many(KEYS)
        for settings in (["--slot-count", "64"], []):
            few.stop()
            few.extra = settings
            few.start()
            few.wait_ready(WAIT_S)
            assert slot_counts(few) == {16}
        assert command_here("backup", folder, url=few.url).returncode == 0
    with running_cluster(tmp_path / "more", 1, []) as more:
        assert slot_counts(more) == {FOUNDING_SLOT_COUNT_DEFAULT}
        assert command_here("restore", folder, url=more.url).returncode == 0
        with kvstore.connect(more.url, timeout=WAIT_S) as db:
            assert dict(db.scan("k")) == KEYS


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("is_first_old", "count"), [(True, 4_096), (False, FOUNDING_SLOT_COUNT_DEFAULT)]
)
@pytest.mark.longest
def test_the_first_founder_decides_among_releases(tmp_path, is_first_old, count):
    old = running_from(source_of(RELEASE_0_4, tmp_path / "source"))
    first, others = (old, []) if is_first_old else ([], old)
    cluster = make_cluster(tmp_path / "nodes", 2, [])
    cluster.nodes[0].prefix, cluster.nodes[1].prefix = first, others
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many(KEYS)
        cluster.add_node(lambda node: setattr(node, "prefix", others))
        cluster.wait_ready(WAIT_S)
        cluster.nodes[0].stop()
        cluster.nodes[0].prefix = []
        cluster.start_node(cluster.nodes[0])
        cluster.wait_ready(WAIT_S)
        assert slot_counts(cluster) == {count}
        program = [*old, sys.executable, "-c", OLD_PROGRAM, cluster.url]
        subprocess.run(program, cwd=tmp_path, check=True, timeout=300)
        assert dict(db.scan("k")) == KEYS
