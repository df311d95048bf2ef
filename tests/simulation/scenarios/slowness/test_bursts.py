"""A burst finishes, and a fault after it costs no more than at other times. Times are virtual."""

from __future__ import annotations

import itertools
from contextlib import suppress
from typing import NamedTuple

import pytest

from kvstore.client import retry
from kvstore.errors import KVError
from kvstore.node.ports.dispatcher import Dispatcher
from kvstore.node.routing import admission
from tests.simulation.planted import retries as planted_retries
from tests.simulation.runtime.calm_cluster import CalmCluster

pytestmark = pytest.mark.long

BURST = 6_000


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

    def start(self, name, count, timeout=30, caller=None):
        """Start increments of different keys, which show if a write is applied twice."""
        caller = caller or self.caller

        async def increment(key):
            begun = self.universe.now
            try:
                assert await caller.client.incr(key, timeout=timeout) == 1
            except KVError as error:
                return error, self.universe.now - begun
            return None, self.universe.now - begun

        return [caller.process.spawn(increment(f"{name}:{n}")) for n in range(count)]

    def start_burst(self, sync_s=0.2, count=BURST):
        self.set_sync_time(sync_s)
        return self.start("burst", count)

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

    def cut_off_from_client(self):
        client = self.caller.process
        client.network.cut([(client.host, "n3"), ("n3", client.host)])

    def lose(self):
        self.cut_off()
        self.cut_off_from_client()
        self.machines[-1].crash(silently=True)

    def drop_connection(self):
        """Drop the client's connection to the last node without notice, as a NAT does."""
        connections = self.db._driver.transport._connections
        end = connections[max(connections)]._transport
        end.orphaned = True
        end.other.orphaned = True

    def restart(self):
        self.machines[-1].crash(silently=False)
        self.pass_time(1)
        self.machines[-1].start()


@pytest.fixture
def short_queues(monkeypatch):
    for name in ("REQUESTS_MIN", "REQUESTS_DEFAULT", "REQUESTS_MAX"):
        monkeypatch.setattr(admission, name, 64)


@pytest.mark.parametrize("nodes", [1, 3])
def test_a_burst_finishes_across_a_restart(nodes):
    site = Site(nodes)
    burst = site.start_burst()
    site.pass_time(0.5)
    site.restart()
    assert site.finish(burst).errors == []


def test_a_burst_is_slow_if_fsyncs_count_as_queueing(monkeypatch):
    def seconds():
        site = Site(nodes=1)
        site.set_sync_time(0.2)
        tasks = []
        for number in range(8):
            tasks += site.start(f"client-{number}", 1_000, caller=site.another_caller())
        return site.finish(tasks).longest_s

    usual_s = seconds()
    planted_retries.fsyncs_count_as_queueing(monkeypatch)
    assert seconds() > 1.3 * usual_s


def test_a_burst_finishes_if_an_fsync_takes_longer_than_a_first_attempt():
    site = Site(nodes=1)
    site.db._core._budget.credits = 0  # so the first writes complete, and the node sees their wait
    assert site.finish(site.start_burst(sync_s=0.7)).errors == []


def test_a_burst_finishes_across_short_pauses_of_its_node():
    site = Site(nodes=1)
    burst = site.start_burst(count=3_000)
    for _ in range(2):
        site.pass_time(0.01)
        site.machines[0].process.pause()
        site.pass_time(0.35)
        site.machines[0].process.resume()
    assert site.finish(burst).errors == []


@pytest.mark.parametrize("size_bytes", [1_000, 10_000])
def test_a_disk_that_lacks_bandwidth_lowers_the_limit(size_bytes):
    site = Site(nodes=1)
    (machine,) = site.machines
    machine.disk.next_sync_seconds = lambda: machine.node.commit.syncing_bytes / (400 * size_bytes)

    async def put(key):
        with suppress(KVError):
            await site.db.put(key, bytes(size_bytes))

    for number in range(2_400):  # twice the disk's bandwidth
        site.caller.process.spawn(put(f"key:{number}"))
        site.pass_time(1 / 800)
    assert machine.node.admission.limit < admission.REQUESTS_DEFAULT / 2


def test_the_quick_answer_to_a_duplicate_is_no_measure_of_the_queue(monkeypatch):
    site = Site(nodes=1)
    site.set_sync_time(0.6)  # the first attempt times out, and its retry waits for only 0.1 s
    measured = []
    end = admission.Admission.end

    def record(self, operations, size_bytes, waited_ms, requests=1, served=1):
        measured.append(served)
        end(self, operations, size_bytes, waited_ms, requests, served)

    monkeypatch.setattr(admission.Admission, "end", record)
    assert site.finish(site.start("retried", 1)).errors == []
    assert measured == [0, 0]


def starve(site, seconds):
    """Let the only node run briefly every 0.2 s, while it gets writes."""
    process = site.machines[0].process
    for number in range(int(seconds / 0.2)):
        process.pause()
        site.start(f"starved-{site.universe.now}-{number}", 20)
        site.pass_time(0.19)
        process.resume()
        site.pass_time(0.01)


def test_fsyncs_explain_no_wait_of_a_node_that_lacks_cpu_time():
    site = Site(nodes=1)
    site.set_sync_time(0.09)
    starve(site, seconds=2)
    assert site.machines[0].node.admission.limit == admission.REQUESTS_MIN


def test_a_node_counts_no_keys_while_it_lacks_cpu_time(monkeypatch):
    site = Site(nodes=1)
    starve(site, seconds=1)
    ticks = []
    monkeypatch.setattr(site.machines[0].node.key_count, "tick", lambda **_: ticks.append(1))
    starve(site, seconds=2)
    assert not ticks
    site.pass_time(2)
    assert ticks


def test_calls_leave_a_node_that_answers_only_a_few_of_them(monkeypatch):
    site = Site()
    machine = site.machines[-1]
    dispatch = Dispatcher.dispatch
    delays_s = itertools.count(0.2, 0.2)

    def dispatch_slowly(self, caller, requests):
        if self._core is not machine.node.core or not getattr(caller, "is_client", False):
            return dispatch(self, caller, requests)
        for request in requests:
            machine.process.call_later(next(delays_s), dispatch, self, caller, [request])
        return []

    monkeypatch.setattr(Dispatcher, "dispatch", dispatch_slowly)
    calls = site.finish(site.start("queued", 60))
    assert calls.errors == []
    assert retry.ATTEMPT_S < calls.longest_s < 1.2


def calls_at_a_fault_after_an_overload(fault, nodes=3):
    """Return new calls, which begin while permits are missing and the retry budget is low."""
    site = Site(nodes)
    site.start_burst(count=1_500)
    site.pass_time(1.5)
    assert min(flow.permits.limit for flow in site.db._driver.transport._flows.values()) < 1_024
    site.db._core._budget.credits = retry.CREDITS_MAX / 4
    site.set_sync_time(0.001)
    fault(site)
    tasks = []
    for number in range(60):
        tasks += site.start(f"later-{number}", 1)
        site.pass_time(0.02)
    return site.finish(tasks)


@pytest.mark.parametrize(
    ("fault", "nodes"),
    [
        (Site.freeze, 3),
        (Site.lose, 3),
        (Site.cut_off, 3),
        (Site.cut_off_from_client, 3),
        (Site.drop_connection, 3),
        (Site.drop_connection, 1),
    ],
)
def test_failover_takes_a_second_also_after_an_overload(short_queues, fault, nodes):
    calls = calls_at_a_fault_after_an_overload(fault, nodes)
    assert calls.errors == []
    assert calls.longest_s < 1.2


def test_long_attempts_at_a_node_that_is_cut_off_are_noticed(short_queues, monkeypatch):
    planted_retries.whole_time_below_half(monkeypatch)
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
    site.set_sync_time(14)
    (connection,) = site.db._driver.transport._connections.values()
    assert site.finish(site.start("slow", calls, timeout=60)).errors == []
    assert not connection.lost
