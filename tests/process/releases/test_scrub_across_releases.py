"""The scrub finds no difference between healthy copies on nodes of two releases."""

import re
from urllib.request import urlopen

import pytest

import kvstore
from tests.support.cluster_processes import make_cluster
from tests.support.earlier_release import LAST_RELEASE, running_from
from tests.support.local_clusters import running
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

KEYS = [f"{number:0500}" for number in range(1_200)]
"""Each of two slots gets several ranges of records, and of old entries in its key log."""


def metric(node, name):
    with urlopen(f"http://127.0.0.1:{node.http_port}/metrics", timeout=WAIT_S) as answer:
        return float(re.search(rf"^kvstore_{name}\S* (\S+)", answer.read().decode(), re.M)[1])


def test_primaries_of_both_releases_find_healthy_copies_equal(tmp_path):
    options = ["--slot-count", "2", "--scrub-bytes-per-s", "8MiB", "--durability", "os"]
    cluster = make_cluster(tmp_path / "nodes", 2, options)
    cluster.nodes[0].prefix = running_from(source_of(LAST_RELEASE, tmp_path / "source"))
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        for key in KEYS:
            db.put(key, 1)
        passes = [metric(node, "scrub_passes_total") for node in cluster.nodes]

        def have_scrubbed_all():
            db.get_many(KEYS[:20])  # an idle node would not shorten its ranges
            now = [metric(node, "scrub_passes_total") for node in cluster.nodes]
            return all(after >= before + 2 for before, after in zip(passes, now, strict=True))

        wait_for(have_scrubbed_all, "a whole pass of each node")
        for node in cluster.nodes:
            assert metric(node, "scrub_bytes_total") > len("".join(KEYS)) / 2
            assert metric(node, "damage_found_total") == 0
