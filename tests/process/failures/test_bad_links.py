"""Nodes and a caller work over a real link with 150 ms, lost packets and little bandwidth."""

import os
import re
from contextlib import suppress
from random import Random

import pytest

import kvstore
from tests.support.bad_link import bad_link
from tests.support.cluster_processes import SMALL, command_here, kill, make_cluster, states_seen_by
from tests.support.local_clusters import running
from tests.support.network_namespaces import Namespaces, available
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(400),
    pytest.mark.skipif(
        not (available() and os.access("/dev/net/tun", os.W_OK)), reason="needs namespaces and TAP"
    ),
]


def test_all_calls_succeed_and_each_takes_effect_once(tmp_path):
    cluster = make_cluster(tmp_path, extra=[*SMALL, "--insecure"])
    _, far, third = cluster.nodes
    values = {f"k{number}": number for number in range(100)} | {"big": Random(1).randbytes(300_000)}
    with (
        Namespaces(3) as namespaces,
        bad_link(namespaces, 2, delay_s=0.075, loss=0.01, bits_per_s=2_000_000) as ways,
    ):
        namespaces.place(cluster)
        with running(cluster), kvstore.connect(f"kv://{far.address}", timeout=WAIT_S) as db:
            kill(third)  # now each call needs the link
            db.put_many(values)
            for number in range(5):
                assert db.incr(f"n{number}") == 1
                values[f"n{number}"] = db.update(f"n{number}", lambda count: count + 1)
                assert values[f"n{number}"] == 2
            assert dict(db.scan()) == values
            seen = {"n1": "alive", "n2": "alive", "n3": "dead"}
            wait_for(lambda: states_seen_by(cluster, 0) == seen, "only n3 counts as dead")
        assert sum(way.lost for way in ways)


def test_status_names_a_congested_link(tmp_path):
    cluster = make_cluster(tmp_path, extra=["--slot-count", "16", "--insecure"])
    near = cluster.nodes[0]
    with (
        Namespaces(3) as namespaces,
        bad_link(namespaces, 3, delay_s=0, loss=0, bits_per_s=1_600_000),
    ):
        namespaces.place(cluster)
        with running(cluster), kvstore.connect(near.url, timeout=1) as db:

            def is_named():
                with suppress(kvstore.KVError):
                    db.put_many({f"k{number}": os.urandom(40_000) for number in range(16)})
                status = command_here("status", url=near.url).stdout
                return re.search(r"from [\w ]+ to n3 (is|are) congested", " ".join(status.split()))

            wait_for(is_named, "status names the link")
