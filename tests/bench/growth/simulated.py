"""Measure simulated nodes with one core each (`tests/simulation/runtime/cpu.py`).

The simulator counts work instead of timing it, so a busy machine changes no result. The rounds
differ in the keys that the callers choose.
"""

import asyncio
from collections.abc import Sequence
from itertools import cycle, islice
from typing import Final

import click
from msgspec.structs import replace

from kvstore.node.indexer import PAGES_TO_START
from tests.bench.growth.children import run_children, serve_as_child
from tests.bench.growth.workloads import (
    CLIENTS_PER_NODE,
    SLOT_COUNT,
    WITH_INDEX,
    WITHOUT_INDEX,
    Load,
    Plan,
    Sample,
    Workload,
    check_total,
    connect_to_all,
    starts_index,
    store_keys,
)
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.cpu import CpuMachine
from tests.simulation.simulate import quiet

DELAY_S: Final = 0.0001
WAIT_S_MAX: Final = 60.0


def measure_simulated(plan: Plan) -> list[Sample]:
    """Return the samples of all clusters, each in the order of its rounds."""
    return run_children(__name__, [replace(plan, sizes=[size]) for size in plan.sizes])


def _measure(plan: Plan) -> list[Sample]:
    (nodes,) = plan.sizes
    quiet()
    cluster = _Cluster(nodes)
    samples = cluster.run_rounds(WITHOUT_INDEX, plan)
    if starts_index(nodes):
        cluster.make_index_ready()
    samples += cluster.run_rounds(WITH_INDEX, plan)
    cluster.call(check_total(cluster.caller.client))
    return samples


class _Cluster(CalmCluster):
    """Nodes that hold the keys, and connected clients whose work is free."""

    def __init__(self, nodes: int) -> None:
        super().__init__(SLOT_COUNT, CpuMachine, delay_seconds=DELAY_S, nodes=nodes)
        self.call(store_keys(self.caller.client))
        self._clients = [self.another_caller(2 + n) for n in range(CLIENTS_PER_NODE * nodes)]
        self._finish(
            [each.process.spawn(connect_to_all(each.client, nodes)) for each in self._clients]
        )
        for machine in self.machines:
            assert isinstance(machine, CpuMachine)
            machine.cpu_share = 1.0

    def make_index_ready(self) -> None:
        """Count the pages that start the index as served, and wait for its build."""
        nodes = [machine.node for machine in self.machines if machine.node is not None]
        for node in nodes:
            node.engine.index.short_pages = PAGES_TO_START
        deadline = self.universe.now + WAIT_S_MAX
        while any(node.indexer.status().state != "ready" for node in nodes):
            assert self.universe.now < deadline
            self.pass_time(0.1)

    def run_rounds(self, workloads: Sequence[Workload], plan: Plan) -> list[Sample]:
        nodes = len(self.machines)
        samples = []
        for seed in range(plan.rounds):
            for workload in workloads:
                click.echo(f"{nodes} simulated nodes, round {seed + 1}: {workload.name}", err=True)
                samples.append(self.measure(workload, plan.window_s, seed))
        return samples

    def measure(self, workload: Workload, window_s: float, seed: int) -> Sample:
        universe = self.universe
        load = Load(workload, len(self.machines), lambda: universe.now, window_s, seed)
        callers = [
            each.process.spawn(load.keep_calling(each.client, number))
            for number, each in enumerate(islice(cycle(self._clients), load.callers))
        ]
        universe.run(load.begin)
        before_s = self._cpu_s()
        universe.run(load.end)
        after_s = self._cpu_s()
        self._finish(callers)
        return load.sample(before_s, after_s)

    def _cpu_s(self) -> list[float]:
        return [machine.clock.cpu_seconds() for machine in self.machines]

    def _finish(self, tasks: Sequence[asyncio.Task[None]]) -> None:
        for task in tasks:
            if not task.done():
                self.universe.run(self.universe.now + WAIT_S_MAX, task.done)
            task.result()


if __name__ == "__main__":
    serve_as_child(_measure)
