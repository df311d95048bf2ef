"""The length and the pace of background work in whole nodes, in virtual time."""

import asyncio
from collections import Counter
from typing import NamedTuple

import pytest

from kvstore.cluster.scheduling import scrub
from kvstore.node import background_steps
from kvstore.storage.tick_store import TickStore
from tests.simulation.runtime.calm_cluster import CalmCluster

pytestmark = pytest.mark.long

KEYS = 3_000
SINGLE_PUTS = 1_000


class Work(NamedTuple):
    rows_at_once_max: int
    scrubbed_bytes: int


@pytest.fixture
def cluster(monkeypatch):
    """One slot, with several ranges of records and a long key log."""
    monkeypatch.setattr(scrub, "SLOT_COST_BYTES", 0)
    monkeypatch.setattr(scrub, "BURST_BYTES", 2 * scrub.RANGE_BYTES)
    cluster = CalmCluster(1)
    db = cluster.caller.client
    cluster.pass_time(2)
    cluster.call(db.put_many({f"k{n}": bytes(100) for n in range(KEYS)}))
    for n in range(SINGLE_PUTS):
        cluster.call(db.put(f"k{n}", bytes(100)))
    return cluster


def work_beside_puts(cluster):
    rows = Counter()
    scan = TickStore._scan

    def counted(store, *arguments):
        found = scan(store, *arguments)
        rows[store, cluster.universe.now] += len(found)
        return found

    def scrubbed_bytes():
        return sum(machine.node.table.scrub.bytes_total for machine in cluster.machines)

    async def put():
        for _ in range(200):
            await cluster.caller.client.put("k0", 1)
            await asyncio.sleep(0.03)

    for machine in cluster.machines:
        machine.node.key_count.estimate(0)  # a busy node counts only on demand
    before = scrubbed_bytes()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(TickStore, "_scan", counted)
        cluster.call(put())
    return Work(max(rows.values()), scrubbed_bytes() - before)


def test_a_cluster_with_clients_takes_short_steps_at_the_same_pace(cluster, monkeypatch):
    short = work_beside_puts(cluster)
    monkeypatch.setattr(background_steps, "INTERVAL_MS", background_steps.WHOLE_STEP_MS - 1)
    whole = work_beside_puts(cluster)
    assert short.rows_at_once_max < 700 < whole.rows_at_once_max
    assert 0.8 < short.scrubbed_bytes / whole.scrubbed_bytes < 1.5
    assert not any(machine.node.table.scrub.found_total for machine in cluster.machines)


def test_an_idle_node_sets_no_timer_for_its_steps(cluster, monkeypatch):
    cluster.pass_time(3)
    timers = []
    monkeypatch.setattr(background_steps.BackgroundSteps, "_schedule", lambda _: timers.append(1))
    scrubs = [machine.node.table.scrub for machine in cluster.machines]
    before = sum(each.bytes_total for each in scrubs)
    cluster.pass_time(3)
    assert sum(each.bytes_total for each in scrubs) > before
    assert not timers
