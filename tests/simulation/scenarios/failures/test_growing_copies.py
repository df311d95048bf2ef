"""The number of copies of a cluster that begins with fewer than three machines (R17)."""

from random import Random

import pytest

from kvstore.cluster.topology.changes import Leave, Replicate
from kvstore.node.status.placement_records import Newcomer
from kvstore.storage.engine import EngineStats
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import RESERVE_BYTES, Machine

pytestmark = pytest.mark.long


class GrowingCluster(CalmCluster):
    """One founder, which is started with this ``--copies``."""

    def __init__(self, copies: int = 3) -> None:
        def founder(universe, network, number, founders, settings, rng):
            return Machine(universe, network, number, 1, settings._replace(copies=copies), rng)

        super().__init__(4, founder, nodes=1)
        self.first = self.machines[0]

    def new_machine(self) -> Machine:
        number = len(self.machines) + 1
        settings = self.first.settings._replace(copies=3)
        new = Machine(self.universe, self.first.network, number, 1, settings, Random(number))
        self.machines.append(new)
        return new

    def join(self, *machines: Machine) -> int:
        """Start these machines together, and return the number of copies once they serve."""
        for machine in machines:
            machine.start()
        assert self.universe.run(self.universe.now + 60, lambda: all(m.node for m in machines))
        self.pass_time(5)
        return machines[-1].node.topology.replicas

    def on_first(self, work):
        task = self.first.process.spawn(work)
        assert self.universe.run(self.universe.now + 60, task.done)
        return task.result()

    def change(self, change) -> None:
        self.on_first(self.first.node.membership.change(change, 10_000))


def test_the_third_machine_brings_three_copies_and_the_second_does_not():
    cluster = GrowingCluster()
    assert cluster.join(cluster.new_machine()) == 1
    plan = cluster.on_first(cluster.first.node.operator.plan(Newcomer("n3", "", 1.0, "n3")))
    assert plan.reason == "n3 joins; copies of each key: 3 instead of 1"
    assert cluster.join(cluster.new_machine()) == 3
    assert [m.node.board.status().slots_held for m in cluster.machines] == [4, 4, 4]


@pytest.mark.parametrize(("chosen", "copies"), [(1, 1), (2, 2), (3, 3), (5, 3)])
def test_two_machines_join_at_once_and_the_founders_choice_counts(chosen, copies):
    cluster = GrowingCluster(chosen)
    assert cluster.join(cluster.new_machine(), cluster.new_machine()) == copies


@pytest.mark.parametrize("is_at_founding", [True, False])
def test_a_choice_outlasts_the_founder(is_at_founding):
    cluster = GrowingCluster(1 if is_at_founding else 3)
    cluster.join(cluster.new_machine())
    if not is_at_founding:
        cluster.change(Replicate(1))
    cluster.change(Leave("n1"))
    cluster.pass_time(15)
    assert cluster.join(cluster.new_machine(), cluster.new_machine()) == 1
    assert [node.name for node in cluster.machines[-1].node.topology.nodes] == ["n2", "n3", "n4"]


@pytest.mark.parametrize("small", [0, 2])
def test_a_disk_without_room_keeps_one_copy_also_when_a_fourth_machine_joins(small):
    cluster = GrowingCluster()
    cluster.join(cluster.new_machine())
    for machine in cluster.machines:  # a simulated store reports no size
        machine.disk.engine.stats = lambda: EngineStats(disk_bytes=1_000_000, records_count=1)
    third = cluster.new_machine()
    cluster.machines[small].disk.free_bytes = RESERVE_BYTES + 1_000_000
    cluster.pass_time(15)
    assert cluster.join(third) == 1
    assert cluster.join(cluster.new_machine()) == 1
