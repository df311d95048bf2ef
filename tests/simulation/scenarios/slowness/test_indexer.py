"""When a node starts its ordered index, how it paces the build, and what the scrub notices."""

import pytest

from kvstore.node import indexer
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import INDEX_ROWS, prefix_end
from tests.simulation.runtime.calm_cluster import CalmCluster

KEYS = [f"key:{n:04}" for n in range(600)]


def one_node(monkeypatch, slots=16):
    monkeypatch.setattr(indexer, "PAGES_TO_START", 10)
    c = CalmCluster(slots, nodes=1)
    c.call(c.caller.client.put_many(dict.fromkeys(KEYS, 1)))
    return c


@pytest.fixture
def c(monkeypatch):
    return one_node(monkeypatch)


def page(c, limit=20, prefix="key:"):
    return c.call(c.caller.client.scan_page(prefix, limit=limit, ordered=True)).keys


def status(c):
    return c.machines[0].node.indexer.status()


def run_until(c, state):
    assert c.universe.run(c.universe.now + 60, lambda: status(c).state == state)


def start(c):
    for _ in range(indexer.PAGES_TO_START):
        page(c)


@pytest.mark.parametrize(("limit", "prefix"), [(20, "key:"), (1_000, "key:000")])
def test_short_pages_start_the_index(c, limit, prefix):
    for _ in range(indexer.PAGES_TO_START - 1):
        page(c, limit, prefix)
    c.pass_time(3)
    assert status(c).state == "unused"
    page(c, limit, prefix)
    run_until(c, "ready")


@pytest.mark.parametrize(("slots", "limit"), [(16, 100), (16, 1_000), (8, 5)])
def test_long_pages_and_pages_of_few_slots_do_not(monkeypatch, slots, limit):
    c = one_node(monkeypatch, slots)
    for _ in range(2 * indexer.PAGES_TO_START):
        page(c, limit)
    c.pass_time(3)
    assert status(c).state == "unused"


def test_an_idle_node_builds_at_its_full_pace(c, monkeypatch):
    monkeypatch.setattr(indexer, "ROWS_PER_MS", 1)
    monkeypatch.setattr(indexer, "BYTES_PER_MS", 5)
    start(c)
    began = c.universe.now
    run_until(c, "ready")
    assert 3 < c.universe.now - began < 8


def test_the_build_spends_about_a_tenth_of_the_time_on_waits_for_the_disk(c, monkeypatch):
    monkeypatch.setattr(indexer, "ROWS_PER_MS", 1)
    start(c)
    c.slow_down_reads(0.02)
    c.machines[0].node.table.scrub.bytes_per_s = 0
    builds = []
    index = c.machines[0].disk.engine.index
    build = index.build
    index.build = lambda *limits: builds.append(build(*limits))
    c.pass_time(2)
    assert 5 <= len(builds) <= 10


def test_the_build_pauses_while_compactions_are_behind(c):
    engine = c.machines[0].disk.engine
    engine.backlog = lambda: 0.6
    start(c)
    c.pass_time(3)
    assert status(c) == ("building", 0)
    engine.backlog = lambda: 0.5
    run_until(c, "ready")


def test_the_scrub_notices_a_missing_row_and_the_index_is_built_again(c):
    start(c)
    run_until(c, "ready")
    engine = c.machines[0].disk.engine
    rows = engine.scan(Table.ORDERED_INDEX, INDEX_ROWS, prefix_end(INDEX_ROWS), limit=2)
    batch = engine.batch()
    batch.delete(Table.ORDERED_INDEX, rows[1][0])
    engine.write(batch)
    assert KEYS[1] not in page(c)
    node = c.machines[0].node
    assert c.universe.run(c.universe.now + 60, node.indexer.problems)
    assert page(c) == KEYS[:20]
    run_until(c, "ready")
    assert page(c) == KEYS[:20]
    (problem,) = node.indexer.problems()
    assert "lacks a key" in problem


def test_a_failed_write_of_the_index_stops_the_node_without_waiting_for_a_client(c):
    """Seed 748750921 found a node that ran on, and then failed a much later write."""
    start(c)
    run_until(c, "ready")
    c.pass_time(30)
    machine = c.machines[0]
    machine.disk.engine.index.discard()
    machine.disk.fail_next_write = True
    assert c.universe.run(c.universe.now + 60, lambda: not machine.disk.fail_next_write)
    assert c.universe.run(c.universe.now + 0.1, lambda: machine.node is None)
