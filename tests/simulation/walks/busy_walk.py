"""A random walk with many operations between faults.

`World` spends most of its steps on elections. `BusyWorld` has a different mixture: it starts at
rest, clients mostly find the primary and are patient, there are more messages and ticks for the
time that passes, and now and then all nodes lose power at once. So there are far more operations
between two takeovers, where replication bugs hide.
"""

from kvstore.cluster.replication.slot import Primary, Slot
from kvstore.cluster.slot_table import SlotTable
from tests.simulation.walks.random_walk import SLOT, Op, World

POWER_CUT_RATE = 0.004


class BusyWorld(World):
    """A walk with many operations between faults."""

    def __post_init__(self) -> None:
        super().__post_init__()
        self.steps = 800
        self.crash_rate = self.rng.choice([0, 0.003, 0.01])
        self.cut_rate = self.rng.choice([0, 0.005, 0.01])
        drop, copy = self.drop, self.copy
        self.heal()
        self.drop, self.copy, self.chaos = drop, copy, True

    def step(self) -> None:
        if self.rng.random() < POWER_CUT_RATE:
            for node in self.nodes:
                node.crash()
        super().step()

    def ordinary_step(self, kind: str) -> None:
        rng = self.rng
        if kind == "t":
            self.now_ms += rng.choice([1, 5, 20, 20, 100, 800])
            node = rng.choice(self.nodes)
            node.table.set_time(self.now_ms, self.unix_ms)
            node.table.tick()
        elif kind == "e":
            for node in self.nodes:
                if rng.random() < 0.5:
                    node.end_tick()
        elif kind == "d" or (kind == "s" and rng.random() < 0.5):  # an fsync takes longer
            for _ in range(rng.randrange(1, 4)):
                self.deliver()
        else:
            super().ordinary_step(kind)

    def client_step(self, client: int, *, fresh: bool = True) -> None:
        op = self.calls[client]
        if self.chaos and op is not None and op.tries and self.rng.random() < 0.8:
            return
        super().client_step(client, fresh=fresh)

    def attempt(self, op: Op) -> None:
        """Ask mostly a node that believes that it is the primary."""
        everyone = self.nodes
        leading = [n for n in everyone if isinstance(_slot(n.table).role, Primary)]
        if leading and self.rng.random() < 0.8:
            self.nodes = leading
        try:
            super().attempt(op)
        finally:
            self.nodes = everyone


def _slot(table: SlotTable) -> Slot:
    slot = table.slots[SLOT]
    assert slot is not None
    return slot
