"""Processes that do the same work, while they and the nodes are killed, frozen and cut off."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.machines import Caller

WORKERS = 5
CHAOS_S = 20.0


class WorkerPool:
    """Processes that all run the same work, in a cluster of three nodes."""

    def __init__(self, seed: int, work: Callable[[Any], Coroutine[Any, Any, None]]) -> None:
        random.seed(seed)
        self.rng = random.Random(seed)
        self.cluster = CalmCluster(slot_count=16)
        self.work = work
        self.added = 0
        self.workers: list[Caller] = []
        self.tasks: list[tuple[Caller, asyncio.Task[None]]] = []
        for _ in range(WORKERS):
            self.add()

    def add(self) -> None:
        self.added += 1
        worker = self.cluster.another_caller(10 + self.added)
        self.workers.append(worker)
        self.tasks.append((worker, worker.process.spawn(self.work(worker.client))))

    def suffer(self) -> None:
        """Pass some time with faults, then heal everything."""
        universe, network = self.cluster.universe, self.cluster.caller.process.network
        end = universe.now + CHAOS_S
        while universe.now < end:
            self.cluster.pass_time(self.rng.uniform(0.2, 3))
            worker, node = self.rng.choice(self.workers), self.rng.choice(self.cluster.machines)
            match self.rng.choice(("kill", "freeze", "cut", "node", "cut node")):
                case "kill":
                    self.workers.remove(worker)
                    worker.process.kill()
                    network.host_died(worker.process, silently=self.rng.random() < 0.5)
                    self.add()
                case "freeze":
                    worker.process.pause()
                    universe.at(universe.now + self.rng.uniform(0, 8), worker.process.resume)
                case "cut":
                    self.cut(worker.host)
                case "cut node":
                    self.cut(node.host)
                case "node" if all(machine.running for machine in self.cluster.machines):
                    node.crash(silently=self.rng.random() < 0.5)
                    universe.at(universe.now + self.rng.uniform(0, 3), node.start)
        self.cluster.pass_time(10)
        network.heal()

    def cut(self, host: str) -> None:
        universe, network = self.cluster.universe, self.cluster.caller.process.network
        others = [each.host for each in (*self.cluster.machines, *self.workers)]
        network.cut([pair for other in others for pair in ((host, other), (other, host))])
        universe.at(universe.now + self.rng.uniform(0, 6), network.heal)

    def close(self) -> None:
        """Stop all workers; raise what went wrong with one."""
        for worker, task in self.tasks:
            if task.done():
                task.result()
            elif worker in self.workers:
                worker.process.run_within(task.cancel)
        self.cluster.pass_time(5)
        for worker, task in self.tasks:
            if not task.done():  # it was killed, and wants to clean up when it is collected
                with suppress(RuntimeError):
                    worker.process.run_within(task.get_coro().close)
