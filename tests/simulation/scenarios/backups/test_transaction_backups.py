"""A snapshot has all of a transaction across slots, or nothing of it."""

import asyncio
from itertools import product

import pytest

from kvstore.cluster.replication.steps import Finish, Finished, Lock, Vote
from kvstore.node.snapshots.coordinator import UNCONFIRMED_S, SnapshotCoordinator
from kvstore.wire.protocol import DrainTransactions, HoldWrites, KeepSnapshot, Snapshot
from tests.simulation.runtime.held_steps import TransactingCluster
from tests.simulation.runtime.machines import PORT
from tests.simulation.scenarios.transactions.test_transaction_progress import (
    BALANCE,
    SteadyWriters,
    open_accounts,
)
from tests.simulation.workloads.backups import begin_snapshot, read_snapshot

pytestmark = pytest.mark.long


def take(cluster, machine, seconds=10):
    """Return the keys and values of a new snapshot, or its refusal."""
    task = begin_snapshot(machine)
    cluster.run_until(task.done, seconds)
    if not isinstance(snapshot := task.result().answer, Snapshot):
        return snapshot
    values = read_snapshot(cluster.machines, snapshot)
    for each in cluster.machines:
        if each.node is not None:
            each.node.snapshots.participant._end(snapshot.snapshot)
    return values


def test_no_step_at_any_point_of_a_snapshot_splits_a_transaction(monkeypatch):
    cluster, ask = TransactingCluster(monkeypatch), SnapshotCoordinator._ask
    first, releasing_at = None, None

    def slow_disks(factor):
        for machine in cluster.machines:
            machine.disk.slow_factor = factor

    async def ask_one_by_one(self, addresses, what, seconds):
        if type(what) is DrainTransactions:  # correctness must not depend on the drain
            return {}
        if type(what) not in (HoldWrites, KeepSnapshot):
            return await ask(self, addresses, what, seconds)
        answers = {}
        for place, address in enumerate(sorted(addresses, key=f"{first.host}:{PORT}".__ne__)):
            if (type(what), place) == releasing_at:
                if releasing_at == (HoldWrites, 0):  # what the step causes stays uncommitted
                    slow_disks(100)
                cluster.release()
                await asyncio.sleep(0.015)
                slow_disks(1)
            answers |= await ask(self, [address], what, seconds)
        return answers

    monkeypatch.setattr(SnapshotCoordinator, "_ask", ask_one_by_one)
    ends = cluster.home, cluster.participant
    cases = product(
        (Vote, Finish, Lock, Finished), ends, product((KeepSnapshot, HoldWrites), (1, 0))
    )
    for number, (step, first, releasing_at) in enumerate(cases, 1):
        task = cluster.begin_until(step, number)
        values = take(cluster, cluster.home)
        cluster.run_until(task.done)
        cluster.pass_time(0.15)
        case = step, first.host, releasing_at
        assert values[cluster.home_key] == values[cluster.participant_key], case


def test_a_backup_ends_beside_steady_transfers(monkeypatch):
    cluster = TransactingCluster(monkeypatch)
    accounts = open_accounts(cluster, 100)
    writers = SteadyWriters(cluster, accounts, transferring=8)
    values = take(cluster, cluster.home, seconds=0.15)
    assert sum(map(values.get, accounts)) == 100 * BALANCE
    writers.wait_for_each()
    writers.stop()


def test_unconfirmed_primaries_never_give_a_whole_backup(monkeypatch):
    """Their successors may have committed a part of a transaction."""
    cluster = TransactingCluster(monkeypatch, slot_count=2)
    monkeypatch.setattr("kvstore.node.snapshots.participant._copies_needed", lambda config, me: 4)
    end = cluster.universe.now + 1.5 * UNCONFIRMED_S
    while cluster.universe.now < end:
        assert not isinstance(take(cluster, cluster.home, seconds=100), dict)
        cluster.pass_time(5)
