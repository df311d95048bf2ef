"""Nodes and a client in virtual time, with no faults but those that a test injects.

`count_calls` counts their Python calls. That number is the same on every machine and in every run
of a seed, so a test can limit it where it could not limit a time. Only the product's calls count.
"""

import cProfile
import pstats
from collections.abc import Callable, Coroutine
from random import Random
from typing import Any, NamedTuple

from kvstore.cluster.scheduling.scrub import BYTES_PER_S_DEFAULT
from tests.simulation.runtime.machines import Caller, Machine, MachineSettings
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Universe

NODES = 3
READY_S = 60.0


class Calls(NamedTuple):
    """Python calls by where their code lives, and the functions called most."""

    nodes: int
    client: int
    most: list[tuple[int, str]]
    names: frozenset[str]


class CalmCluster:
    """Machines that serve, and a client."""

    def __init__(
        self,
        slot_count: int,
        machine: type[Machine] = Machine,
        delay_seconds: float = 0.0002,
        nodes: int = NODES,
    ) -> None:
        rng = Random(1)
        self.universe = Universe()
        network = Network(self.universe, rng, delay_seconds=delay_seconds, slow_chance=0.0)
        settings = MachineSettings(slot_count, 0.001, 0.0, BYTES_PER_S_DEFAULT)
        self.machines = [
            machine(self.universe, network, number, nodes, settings, rng)
            for number in range(1, nodes + 1)
        ]
        self.caller = Caller(self.universe, network, 1, nodes, 30.0, rng)
        for each in self.machines:
            each.start()
        end = self.universe.now + READY_S
        while not all(map(self._is_ready, self.machines)):
            assert self.universe.now < end
            self.pass_time(0.5)

    @staticmethod
    def _is_ready(machine: Machine) -> bool:
        node = machine.node
        return node is not None and not node.board.not_ready_reason()

    def pass_time(self, seconds: float) -> None:
        self.universe.run(self.universe.now + seconds)

    def slow_down_reads(self, seconds: float) -> None:
        """Let each read of a record block its node for this time."""
        for machine in self.machines:
            machine.disk.read_seconds = seconds

    def another_caller(self, number: int = 2, *, balanced: bool = False) -> Caller:
        """Return a further client, in a process of its own."""
        network = self.caller.process.network
        rng = Random(number)
        nodes = len(self.machines)
        return Caller(self.universe, network, number, nodes, 30.0, rng, balanced=balanced)

    def call(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Let the client do this, and return its result."""
        task = self.caller.process.spawn(work)
        assert self.universe.run(self.universe.now + 60, task.done)
        return task.result()


def count_calls(work: Callable[[], object]) -> Calls:
    """Run this and count the product's Python calls."""
    profile = cProfile.Profile(builtins=False)
    profile.enable()
    work()
    profile.disable()
    counts: list[tuple[int, str]] = []
    for (file, line, name), (_, calls, *_) in pstats.Stats(profile).stats.items():  # type: ignore[attr-defined]
        if "/kvstore/" in file:
            counts.append((calls, f"{file.partition('/kvstore/')[2]}:{line} {name}"))
    client = sum(calls for calls, name in counts if name.startswith("client/"))
    total = sum(calls for calls, _ in counts)
    names = frozenset(name for _, name in counts)
    return Calls(total - client, client, sorted(counts, reverse=True)[:20], names)
