"""A node that is dead for long, in virtual time: others take its slots and give them back."""

from collections.abc import Callable, Coroutine
from random import Random
from typing import Any

import pytest

from kvstore.cluster.scheduling.scrub import BYTES_PER_S_DEFAULT
from kvstore.cluster.topology.changes import AwayAfter
from kvstore.cluster.topology.document import ACTIVE, AWAY
from tests.simulation.runtime.machines import Caller, Machine, MachineSettings
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Universe

SLOTS = 8
NODES = 4
AWAY_AFTER_S = 20.0


class OutageHarness:
    """Four machines and a client, in virtual time."""

    def __init__(self, seed: int) -> None:
        rng = Random(seed)
        self.universe = Universe()
        self.network = Network(self.universe, rng, delay_seconds=0.0005, slow_chance=0.0)
        settings = MachineSettings(SLOTS, 0.001, 0.0, BYTES_PER_S_DEFAULT)
        self.machines = [
            Machine(self.universe, self.network, n, NODES, settings, rng)
            for n in range(1, NODES + 1)
        ]
        self.caller = Caller(self.universe, self.network, 1, NODES, 5.0, rng)
        for machine in self.machines:
            machine.start()
        self.until(lambda: all(self.knows(n, state=ACTIVE) for n in self.machines), 30)

    def until(self, condition: Callable[[], bool], seconds: float) -> None:
        end = self.universe.now + seconds
        while not condition():
            assert self.universe.now < end, f"not within {seconds:g} s"
            self.universe.run(self.universe.now + 0.5)

    def call(self, work: Coroutine[Any, Any, Any]) -> Any:
        task = self.caller.process.spawn(work)
        assert self.universe.run(self.universe.now + 30, task.done)
        return task.result()

    def set_away_after(self, seconds: float) -> None:
        """Set how long a dead node keeps its slots, on any node."""
        machine = self.machines[-1]
        assert machine.node is not None
        assert machine.process is not None
        change = machine.node.membership.change(AwayAfter(int(seconds)), 5_000)
        task = machine.process.spawn(change)
        assert self.universe.run(self.universe.now + 10, task.done)
        assert task.result().away_after_s == seconds

    def knows(self, machine: Machine, state: str) -> bool:
        """Whether all running nodes list the node in this state."""
        nodes = [m.node for m in self.machines if m.running]
        listed = [node and node.topology.node(machine.id) for node in nodes]
        return all(node is not None and node.state == state for node in listed)

    def held(self) -> list[int]:
        """Return the machines with the copies of each slot, of those that run."""
        tables = [m.node.table for m in self.machines if m.node is not None]
        return [
            sum((slot := table.slots[n]) is not None and slot.holds_state for table in tables)
            for n in range(SLOTS)
        ]

    def is_settled(self) -> bool:
        moving = [m.node.table.moves.pending for m in self.machines if m.node is not None]
        return self.held() == [3] * SLOTS and not any(moving)


@pytest.mark.long
def test_a_node_that_stays_dead_is_replaced_and_comes_back_as_a_member() -> None:
    harness = OutageHarness(5)
    harness.set_away_after(AWAY_AFTER_S)
    db, lost = harness.caller.client, harness.machines[1]
    written = {f"k{n}": n for n in range(50)}
    harness.call(db.put_many(written))
    lost.crash(silently=False)
    harness.universe.run(harness.universe.now + 0.9 * AWAY_AFTER_S)
    assert harness.knows(lost, ACTIVE)
    assert min(harness.held()) == 2, "its slots wait for it"
    harness.until(lambda: harness.knows(lost, AWAY), AWAY_AFTER_S)
    harness.until(harness.is_settled, 30)
    epochs = {m.node.topology.epoch for m in harness.machines if m.node}
    assert epochs == {3}, "one epoch, however many nodes keep the time"
    harness.machines[0].crash(silently=False)
    assert harness.call(db.get_many(list(written))) == written
    written |= {f"k{n}": -n for n in range(25)}
    harness.call(db.put_many(written))
    harness.machines[0].start()

    lost.start()
    harness.until(lambda: harness.knows(lost, ACTIVE), 30)
    harness.until(harness.is_settled, 30)
    assert lost.node is not None
    assert any(slot is not None and slot.holds_state for slot in lost.node.table.slots)
    assert harness.call(db.get_many(list(written))) == written
    harness.universe.run(harness.universe.now + 1.5 * AWAY_AFTER_S)
    assert harness.knows(lost, ACTIVE), "it stays"
