"""A burst finishes, and a fault after it costs no more than at other times. Times are virtual."""

from __future__ import annotations

from typing import NamedTuple

import pytest

from kvstore.client import retry
from kvstore.errors import KVError
from kvstore.node.routing import admission
from tests.simulation import planted_retries
from tests.simulation.calm_cluster import CalmCluster

pytestmark = pytest.mark.long

BURST = 1_500


class Calls(NamedTuple):
    errors: list[KVError]
    longest_s: float


class Site(CalmCluster):
    def __init__(self, nodes=3):
        super().__init__(16, nodes=nodes)
        self.db = self.caller.client
        self.call(self.db.put_many(dict.fromkeys(map(str, range(30)), 1)))

    def set_sync_time(self, seconds):
        for machine in self.machines:
            machine.disk.next_sync_seconds = lambda: seconds

    def start(self, name, count, timeout=30):
        """Start increments of different keys, which show if a write is applied twice."""

        async def increment(key):
            begun = self.universe.now
            try:
                assert await self.db.incr(key, timeout=timeout) == 1
            except KVError as error:
                return error, self.universe.now - begun
            return None, self.universe.now - begun

        return [self.caller.process.spawn(increment(f"{name}:{n}")) for n in range(count)]

    def start_burst(self):
        self.set_sync_time(0.2)
        return self.start("burst", BURST)

    def finish(self, tasks):
        while not all(task.done() for task in tasks):
            self.pass_time(0.05)
        errors, seconds = zip(*(task.result() for task in tasks), strict=True)
        return Calls([error for error in errors if error], max(seconds))

    def freeze(self):
        self.machines[-1].process.pause()

    def cut_off(self):
        """Separate the last node from its peers. It still answers the client."""
        self.caller.process.network.cut([("n1", "n3"), ("n2", "n3"), ("n3", "n1"), ("n3", "n2")])

    def restart(self):
        self.machines[-1].crash(silently=False)
        self.pass_time(1)
        self.machines[-1].start()


@pytest.fixture
def short_queues(monkeypatch):
    for name in ("REQUESTS_MIN", "REQUESTS_DEFAULT", "REQUESTS_MAX"):
        monkeypatch.setattr(admission, name, 64)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_burst_finishes_across_a_restart(short_queues, nodes):
    site = Site(nodes)
    burst = site.start_burst()
    site.pass_time(0.5)
    site.restart()
    assert site.finish(burst).errors == []


@pytest.mark.parametrize("plant", [None, planted_retries.no_wait, planted_retries.no_refund])
def test_a_burst_needs_the_wait_and_the_refund(short_queues, monkeypatch, plant):
    if plant:
        plant(monkeypatch)
    site = Site(nodes=1)
    assert bool(site.finish(site.start_burst()).errors) == bool(plant)


def calls_at_a_fault_after_an_overload(fault):
    """Return new calls, which begin while the last ones of a burst still wait for credits."""
    site = Site()
    site.start_burst()
    site.pass_time(1.5)
    assert site.db._core._budget.credits < retry.CREDITS_MAX / 2
    site.set_sync_time(0.001)
    fault(site)
    tasks = []
    for number in range(60):
        tasks += site.start(f"later-{number}", 1)
        site.pass_time(0.02)
    return site.finish(tasks)


@pytest.mark.parametrize("fault", [Site.freeze, Site.cut_off])
def test_failover_takes_a_second_also_after_an_overload(short_queues, fault):
    calls = calls_at_a_fault_after_an_overload(fault)
    assert calls.errors == []
    assert calls.longest_s < 1.2


def test_long_attempts_at_a_node_that_is_cut_off_are_noticed(short_queues, monkeypatch):
    planted_retries.long_attempts_with_other_nodes(monkeypatch)
    assert calls_at_a_fault_after_an_overload(Site.cut_off).longest_s > 20


@pytest.mark.parametrize("has_probes", [True, False])
def test_a_call_that_has_waited_leaves_a_frozen_node(monkeypatch, has_probes):
    if not has_probes:
        planted_retries.no_probes(monkeypatch)
    site = Site()
    site.set_sync_time(20)
    tasks = site.start("waiting", 16, timeout=60)
    site.pass_time(19)
    site.set_sync_time(0.001)
    max(site.machines, key=lambda each: each.node.admission.requests).process.pause()
    calls = site.finish(tasks)
    assert calls.errors == []
    assert (calls.longest_s < 25) == has_probes


@pytest.mark.parametrize("calls", [1, 1_024])
def test_probes_keep_the_connection_to_a_node_with_very_slow_fsyncs(calls):
    site = Site(nodes=1)
    site.db._core._budget.credits = 0
    site.set_sync_time(12)
    (connection,) = site.db._driver.transport._connections.values()
    assert site.finish(site.start("slow", calls, timeout=60)).errors == []
    assert not connection.lost


def test_a_frozen_node_is_noticed_on_a_connection_that_fills_up():
    site = Site(nodes=1)
    site.db._core._budget.credits = 0
    (connection,) = site.db._driver.transport._connections.values()
    site.freeze()
    site.start("held", 1_024)
    site.pass_time(4)
    assert connection.lost == "no answer"
