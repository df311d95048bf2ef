"""Faults that aim at the steps of transactions across slots.

A transaction lasts for milliseconds, so a fault at a random time would rarely meet one. These
faults wait until a step is sent. The protocol also allows steps to be lost, late and duplicated,
which seldom happens on the simulated TCP connections.
"""

from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING
from unittest.mock import patch

from kvstore.cluster.replication.steps import Finish
from kvstore.cluster.transactions import one_step
from kvstore.cluster.transactions.delivery import Delivery
from tests.simulation.search.plan import rng_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kvstore.cluster.replication.steps import CoordinationId, StepBody
    from tests.simulation.runtime.machines import Machine
    from tests.simulation.search.world import World

type Hit = Callable[[list[Machine]], None]

LATE_S = (0.005, 0.06, 0.3, 1.0)


class Steps:
    """Sees every step that the nodes of one simulation send."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = rng_of(world.seed, "steps")
        self._fault_chance = 0.0
        self._waiting: list[tuple[str, Hit]] = []
        self._finishes_at = 0.0
        self._send = Delivery.send
        self._commit = one_step.commit
        self.has_sent = False
        """Whether any node has sent a step."""
        self.committed: set[CoordinationId | tuple[int, int]] = set()

    @contextmanager
    def disturbed(self, fault_chance: float) -> Iterator[None]:
        """Within the block, lose, delay or duplicate each step with this probability."""
        self._fault_chance = fault_chance
        with (
            patch.object(Delivery, "send", lambda *arguments: self._on_send(*arguments)),
            patch.object(one_step, "commit", self._on_one_step),
        ):
            yield

    def wait_for(self, step: str, hit: Hit) -> None:
        """Soon after the next step of this kind, call ``hit`` with its sender and receiver."""
        self._waiting.append((step, hit))

    def delay_finishes(self, seconds: float) -> None:
        """Keep each `Finish` back for this time from now, so that decisions stay unfinished."""
        self._finishes_at = self._world.universe.now + seconds

    def settle(self) -> None:
        """End the faults."""
        self._fault_chance = 0.0
        self._waiting.clear()

    def _on_one_step(self, home, participants, call, result, ctx) -> None:
        """A commit in one step stands for all steps: the next fault comes around its sync."""
        self._commit(home, participants, call, result, ctx)
        self.committed.add((call.client, call.number))
        if self._waiting:
            world = self._world
            _, hit = self._waiting.pop(0)
            at = world.universe.now + self._rng.uniform(0, world.plan.sync_seconds)
            world.universe.at(at, partial(hit, [m for m in world.machines if m.id == ctx.me]))

    def _on_send(self, delivery: Delivery, slot: int, body: StepBody) -> None:
        world, rng = self._world, self._rng
        universe, me = world.universe, delivery._ctx.me
        self.has_sent = True
        if type(body) is Finish and body.version:
            self.committed.add(body.id)
        if universe.log is not None:
            universe.tell(f"node {me} sends to slot {slot}: {body}")
        due = next((each for each in self._waiting if each[0] == type(body).__name__), None)
        if due is not None:
            self._waiting.remove(due)
            ends = [m for m in world.machines if m.id in (me, delivery._host.leader_of(slot))]
            round_seconds = 2 * world.plan.delay_seconds + world.plan.sync_seconds
            universe.at(universe.now + rng.uniform(0, 2 * round_seconds), partial(due[1], ends))
        if type(body) is Finish and universe.now < self._finishes_at:
            universe.at(self._finishes_at, partial(self._send_late, delivery, slot, body))
            return
        if rng.random() >= self._fault_chance:
            self._send(delivery, slot, body)
            return
        fault = rng.choice(("lost", "late", "duplicated"))
        if universe.log is not None:
            universe.tell(f"that step to slot {slot} is {fault}")
        if fault == "duplicated":
            self._send(delivery, slot, body)
        if fault != "lost":
            at = universe.now + rng.uniform(0, rng.choice(LATE_S))
            universe.at(at, partial(self._send_late, delivery, slot, body))

    def _send_late(self, delivery: Delivery, slot: int, body: StepBody) -> None:
        """Send a step that was kept back, unless its sender has ended since."""
        for machine, node in self._world.nodes():
            if node.table is delivery._host and machine.process is not None:
                machine.process.call_soon_threadsafe(self._send, delivery, slot, body)
                machine.process.call_soon_threadsafe(node.core.wake)
