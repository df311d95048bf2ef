"""Rule 37: no timer abandons the same work for ever while all disks are slow."""

from contextlib import suppress
from functools import partial
from random import Random

import pytest

from kvstore.errors import KVError
from kvstore.wire.protocol import Snapshot
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import Machine
from tests.simulation.scenarios.slowness.test_slow_disks import (
    SLOTS,
    happens_within,
    led_by,
    set_sync_time,
)
from tests.simulation.scenarios.transactions.test_transaction_progress import (
    BALANCE,
    open_accounts,
    total,
    transfer,
)
from tests.simulation.workloads.backups import begin_snapshot
from tests.simulation.workloads.points import Points

pytestmark = pytest.mark.long

SYNCS_MAX = 100
"""The time limit of each piece of work, in fsyncs."""


class SlowCluster(CalmCluster):
    """A cluster that is founded on slow disks."""

    def __init__(self, sync_s):
        self.sync_s = sync_s
        self.limit_s = SYNCS_MAX * sync_s
        super().__init__(SLOTS, self.new_machine)
        for machine in self.machines:
            machine.node.commit.syncs += 10_000  # so that the lifetime mean is that of a fast disk
        self.db = self.caller.client

    def new_machine(self, *arguments):
        machine = Machine(*arguments)
        set_sync_time([machine], self.sync_s)
        return machine

    def result_of(self, task):
        assert happens_within(self, self.limit_s + 1, task.done)
        return task.result()

    def transact(self, function):
        work = self.db.transact(function, timeout=self.limit_s)
        return self.result_of(self.caller.process.spawn(work))

    def start_transfers(self, accounts, clients):
        """Start clients that never rest, and wait until each has committed."""
        committed = set()

        async def work(caller):
            while True:
                with suppress(KVError):
                    function = partial(transfer, *caller.rng.sample(accounts, 2))
                    await caller.client.transact(function, timeout=self.limit_s)
                    committed.add(caller)

        for number in range(clients):
            caller = self.another_caller(10 + number)
            caller.process.spawn(work(caller))
        assert happens_within(self, self.limit_s, lambda: len(committed) == clients)


@pytest.fixture(params=[0.6, pytest.param(5, marks=pytest.mark.longest)])
def cluster(request):
    return SlowCluster(request.param)


def test_a_node_joins(cluster):
    first = cluster.machines[0]
    new = cluster.new_machine(cluster.universe, first.network, 4, 3, first.settings, Random(4))
    new.start()
    assert happens_within(cluster, cluster.limit_s, lambda: led_by(new))


def test_a_restarted_node_gets_its_slots_back_beside_steady_writers(cluster):
    cluster.start_transfers(open_accounts(cluster, 40), clients=3)
    first = cluster.machines[0]
    own = led_by(first)
    first.stop()
    assert happens_within(cluster, 6, lambda: not first.running)
    assert happens_within(cluster, cluster.limit_s, lambda: own <= led_by(*cluster.machines))
    first.start()
    assert happens_within(cluster, cluster.limit_s, lambda: led_by(first) == own)


def test_an_audit_ends_beside_steady_transfers(cluster):
    accounts = open_accounts(cluster, 12)
    cluster.start_transfers(accounts, clients=4)
    assert cluster.transact(partial(total, accounts)) == 12 * BALANCE


def test_each_client_commits_on_contended_keys(cluster):
    cluster.limit_s *= 5  # which client wins a conflict is chance: some seeds take 260 fsyncs
    cluster.start_transfers(open_accounts(cluster, 2), clients=4)


def test_a_transaction_with_a_scan_commits_beside_other_writes(cluster):
    cluster.start_transfers(open_accounts(cluster, 40), clients=3)

    async def count_seats(tx):
        seats = len(await tx.scan("seat:"))
        tx.put("a", seats)
        tx.put("b", seats)

    cluster.transact(count_seats)


def test_a_backup_ends_beside_steady_transfers(cluster):
    cluster.start_transfers(open_accounts(cluster, 100), clients=8)
    assert isinstance(cluster.result_of(begin_snapshot(cluster.machines[0])).answer, Snapshot)


def test_a_continuous_backup_takes_points_beside_steady_transfers(cluster):
    cluster.start_transfers(open_accounts(cluster, 100), clients=8)
    points = Points(cluster.machines, cluster.caller)
    task = cluster.caller.process.spawn(points.run(every_s=5 * cluster.sync_s))
    has_points = happens_within(cluster, cluster.limit_s, lambda: points.counts["points"] >= 3)
    points.stopping = True
    cluster.result_of(task)
    assert has_points, points.counts
