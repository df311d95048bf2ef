"""Make a failing seed small: leave out parts of its plan as long as it still fails.

This is delta debugging (Zeller and Hildebrandt, 2002) of the plan: first the faults, in ever
smaller groups, then kinds of operations, clients and time. Each part has its own generator, so the
remaining parts mostly behave as before. A run counts as failing in the same way if its violation
begins with the same words.
"""

import re
from collections.abc import Callable, Iterator
from dataclasses import replace

from kvstore.cluster.placement.slots import slot_of
from tests.simulation.search.plan import Fault, Plan
from tests.simulation.search.world import World

RUNS_MAX = 150
_SLOT = re.compile(r"\bslot (\d+)")


def run(seed: int, plan: Plan | None = None, *, logging: bool = False) -> tuple[World, str]:
    """Run a seed; return the simulation and the violation, empty if there is none."""
    world = World(seed, plan, logging=logging)
    try:
        world.run()
    except Exception as error:  # also errors that a client or the simulation itself did not expect
        return world, f"{type(error).__name__}: {error}"
    return world, ""


def kind_of(fault: str) -> str:
    """Return what two runs must have in common to fail in the same way."""
    return " ".join(fault.split()[:3])


class Shrinker:
    """Searches for the smallest plan of a seed that fails in the same way."""

    def __init__(self, seed: int, fault: str, plan: Plan) -> None:
        self.seed = seed
        self.plan = plan
        self.runs = 0
        self._kind = kind_of(fault)

    def shrink(self) -> Plan:
        """Leave out what can be left out; stop after `RUNS_MAX` runs."""
        self._try(lambda plan: replace(plan, liveness=None))
        self._try(lambda plan: replace(plan, speeds=None))
        self._try(lambda plan: replace(plan, read_seconds=0.0))
        self._try(lambda plan: replace(plan, snapshot_reads=False))
        self._try(lambda plan: replace(plan, observers=0))
        self._try(lambda plan: replace(plan, transactions=None))
        self._try(_with_reliable_steps)
        self._faults()
        for _ in range(2):
            for kind in self.plan.kinds:
                rest = tuple(other for other in self.plan.kinds if other != kind)
                if rest:
                    self._try(lambda plan, rest=rest: replace(plan, kinds=rest))  # type: ignore[misc]
            self._while_it_fails(lambda plan: replace(plan, callers=plan.callers - 1))
            self._while_it_fails(
                lambda plan: replace(plan, workload_clients=plan.workload_clients - 1)
            )
            self._while_it_fails(lambda plan: replace(plan, keys=plan.keys - 1))
            self._while_it_fails(_shorter)
        self._faults()
        return self.plan

    def _faults(self) -> None:
        size = len(self.plan.faults)
        while size >= 1 and self.runs < RUNS_MAX:
            at = 0
            while at < len(self.plan.faults):
                faults = self.plan.faults
                rest = faults[:at] + faults[at + size :]
                if not self._try(lambda plan, rest=rest: replace(plan, faults=rest)):  # type: ignore[misc]
                    at += size
            size //= 2

    def _while_it_fails(self, change: Callable[[Plan], Plan]) -> None:
        while self._try(change):
            pass

    def _try(self, change: Callable[[Plan], Plan]) -> bool:
        """Keep a change of the plan if the run still fails in the same way."""
        plan = change(self.plan)
        if self.runs >= RUNS_MAX or plan == self.plan or not _is_sane(plan):
            return False
        self.runs += 1
        _, fault = run(self.seed, plan)
        if kind_of(fault) != self._kind:
            return False
        self.plan = plan
        return True


def _is_sane(plan: Plan) -> bool:
    return min(plan.callers, plan.workload_clients, plan.keys) >= 1 and plan.chaos_seconds >= 0.1


def _with_reliable_steps(plan: Plan) -> Plan:
    work = plan.transactions and plan.transactions._replace(step_fault_chance=0.0)
    return replace(plan, transactions=work)


def _shorter(plan: Plan) -> Plan:
    seconds = plan.chaos_seconds * 0.7
    faults: tuple[Fault, ...] = tuple(fault for fault in plan.faults if fault.at < seconds)
    return replace(plan, chaos_seconds=seconds, faults=faults)


def story(world: World, fault: str) -> Iterator[str]:
    """Return the log of a run, limited to what is relevant to the violation.

    If it concerns some slots only, the events of other slots are left out.
    """
    count = world.invariants.slot_count
    events = [
        (event, {slot_of(key.encode(), count) for key in event.keys})
        for event in world.history.events
    ]
    broken = {int(number) for number in _SLOT.findall(fault)}
    broken |= {slot for event, slots in events if event.key in fault for slot in slots}
    broken = broken or set(range(count + 1))
    lines = [(0.0, f"plan: {world.plan}"), (0.0, f"slots: {sorted(broken)}")]
    for line in world.universe.log or ():
        seconds, _, text = line.strip().partition(" ")
        slot = _SLOT.search(text)
        if slot is None or int(slot[1]) in broken:
            lines.append((float(seconds), text))
    for event, slots in events:
        if not slots & broken:
            continue
        keys = ",".join(event.keys)
        began = f"{event.client} asks {keys}: {event.action}"
        lines.append((event.began_at, began))
        if event.ended is not None:
            lines.append((event.ended_at, f"{event.client} is told {keys}: {event.answer!r}"))
    for at, text in sorted(lines, key=lambda pair: pair[0]):
        yield f"{at:10.6f} {text}"
    yield f"{world.universe.now:10.6f} {fault}"
