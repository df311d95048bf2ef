"""One node of three is killed, frozen or restarted: clients notice a longer latency, nothing else.

No call fails, no write is lost or applied twice, no event of a watch is missing, and the node leads
its slots again afterwards. `make bench NAME=failover` measures the latency.
"""

import signal
from random import randbytes
from typing import Any

import psutil
import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster, LocalNode
from tests.bench.faults.recovery import VALUE_BYTES, sent_bytes
from tests.bench.faults.scenarios import wait_back
from tests.support.cluster_processes import kill, leads
from tests.support.counter_watches import watched
from tests.support.counters import Counters
from tests.support.waiting import wait_for


@pytest.fixture
def counters(fresh):
    """Counters that start after the watches, so that these see every event."""
    found = Counters(fresh.url, start=False)
    yield found
    found.stop()


def kill_in_turn(cluster, nodes, counters):
    with watched(cluster, counters):
        for node in nodes:
            counters.more(300)
            kill(node)
            counters.more(500)
            cluster.start_node(node)
            wait_back(cluster)


def test_a_killed_node_loses_no_write_and_takes_its_slots_back(fresh, counters):
    kill_in_turn(fresh, fresh.nodes[:1], counters)


@pytest.mark.long
def test_killed_nodes_fail_no_operation_and_take_their_slots_back(fresh, counters):
    """The clients have their default timeout, which must be enough for a failover."""
    kill_in_turn(fresh, fresh.nodes, counters)


@pytest.mark.long
def test_a_frozen_node_fails_no_operation_and_takes_its_slots_back(fresh, counters):
    with watched(fresh, counters):
        counters.more(300)
        fresh.nodes[0].signal(signal.SIGSTOP)
        wait_for(lambda: "n1" not in leads(fresh.nodes[1]), "n2 sees n1 dead")
        counters.more(500)
        fresh.nodes[0].signal(signal.SIGCONT)
        wait_back(fresh)
        counters.more(300)


@pytest.mark.long
def test_a_rolling_restart_fails_no_operation(fresh, counters):
    counters.start()
    for node in fresh.nodes:
        counters.more(200)
        node.signal(signal.SIGTERM)
        assert node.process.wait() == 0
        counters.more(200)
        fresh.start_node(node)
        wait_back(fresh)
    counters.check(fresh)


@pytest.mark.long
def test_a_node_that_is_stopped_hands_its_slots_over_first(fresh: LocalCluster) -> None:
    """When a stopped node exits, other nodes lead all slots already."""
    node = fresh.nodes[1]
    wait_back(fresh)
    earlier = len(node.log_path.read_text())
    node.signal(signal.SIGTERM)
    assert node.process is not None
    assert node.process.wait() == 0
    log = node.log_path.read_text()[earlier:]
    assert '"slots_left": 0' in log
    assert sum(leads(fresh.nodes[0]).values()) == 256


@pytest.mark.long
def test_a_node_with_many_keys_is_sent_only_the_records_that_it_missed(fresh):
    """It missed a fiftieth of all records; messages about slots come on top."""
    node, others = fresh.nodes[2], fresh.nodes[:2]
    with kvstore.connect(fresh.url, timeout=60) as db:
        stored = {f"many:{number}": randbytes(VALUE_BYTES) for number in range(50_000)}
        db.put_many(stored)
        wait_for(lambda: held_by(node, list(stored)) == stored, "n3 holds all")
        kill(node)
        missed = {name: randbytes(VALUE_BYTES) for name in list(stored)[:1_000]}
        db.put_many(missed)
        before = sum(map(sent_bytes, others))
        fresh.start_node(node)
        wait_back(fresh)
        stored |= missed
        wait_for(lambda: held_by(node, list(stored)) == stored, "n3 holds all again")
    sent = sum(map(sent_bytes, others)) - before
    assert sent < len(stored) * VALUE_BYTES / 10, f"{sent:,.0f} bytes for {len(missed):,} records"


@pytest.mark.long
@pytest.mark.parametrize("rounds", [3, 30], ids=["from the key log", "as a whole copy"])
def test_a_node_receives_the_writes_that_it_missed(fresh, rounds):
    """Its own copy is up to date afterwards, and its memory use is bounded."""
    node = fresh.nodes[2]
    with kvstore.connect(fresh.url, timeout=60) as db:
        names = [f"key:{number}" for number in range(1_024)]
        db.put_many(dict.fromkeys(names, -1))
        kill(node)
        for number in range(rounds):
            for tag in range(4):  # more writes than the key logs of these four slots hold
                db.put_many({f"{{{tag}}}:{n}": number for n in range(40)})
            db.put_many(dict.fromkeys(names, number))
        fresh.start_node(node)
        wait_back(fresh)
        wanted = dict.fromkeys(names, rounds - 1)
        wait_for(lambda: held_by(node, names) == wanted, "n3 holds all keys itself")
        tagged = [f"{{{tag}}}:{n}" for tag in range(4) for n in range(40)]
        wait_for(
            lambda: held_by(node, tagged) == dict.fromkeys(tagged, rounds - 1),
            "n3 holds the keys beyond the key log",
        )
    assert psutil.Process(node.process.pid).memory_info().rss < 512 * 1_048_576


def held_by(node: LocalNode, keys: list[str]) -> dict[str, Any]:
    """Read the keys from this node's own copies."""
    with kvstore.connect(f"kv://{node.address}", timeout=60) as db:
        db.get_many(["any", "other"])  # fetches the routing table; a single get would not
        assert db._core.table.known
        db._core.token_aware, db._core.table.addresses = False, [node.address]
        return dict(db.get_many(keys, consistency="eventual"))
