"""A calm cluster that uses transactions across slots, and whose steps a test can keep back."""

from itertools import count

from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.transactions.delivery import Delivery
from tests.simulation.runtime.calm_cluster import CalmCluster


class TransactingCluster(CalmCluster):
    """Has two keys whose slots have different primaries: `home_key` and `participant_key`."""

    def __init__(self, patch, slot_count=8):
        super().__init__(slot_count)
        self.slot_count = slot_count
        self.network = self.caller.process.network
        self.db = self.caller.client
        self._kinds, self.kept, self._send = (), [], Delivery.send
        patch.setattr(Delivery, "send", lambda *arguments: self._on_send(*arguments))
        self.pass_time(1)  # the primaries become known
        self.home = self.primary_of(0)
        other = next(n for n in range(slot_count) if self.primary_of(n) is not self.home)
        self.participant = self.primary_of(other)
        self.home_key, self.participant_key = self.key_in(0), self.key_in(other)
        self.call(self.write_both(0))
        self.pass_time(0.1)

    def key_in(self, slot):
        keys = (f"key{n}" for n in count())
        return next(key for key in keys if slot_of(key.encode(), self.slot_count) == slot)

    def primary_of(self, number):
        """Return the machine that serves a slot, or None."""
        running = (machine for machine in self.machines if machine.node is not None)
        return next((m for m in running if m.node.table.slots[number].serving), None)

    def write_both(self, value, db=None):
        return (db or self.db).batch({self.home_key: value, self.participant_key: value})

    def run_until(self, condition, seconds=10):
        """Return the virtual time that it took for the condition to hold."""
        begun = self.universe.now
        assert self.universe.run(begun + seconds, condition), f"not within {seconds} s"
        return self.universe.now - begun

    @property
    def is_locked(self):
        """Whether the participant's node has an intent."""
        return self.participant.node.table.transactions.counts().intents > 0

    def keep_back(self, kind):
        """Keep all steps of this kind back, until `release` or `lose`."""
        self._kinds = (kind,)

    def begin_until(self, kind, value, caller=None):
        """Begin to write both keys, up to the first step of this kind; return the client's task."""
        caller = caller or self.caller
        self.keep_back(kind)
        task = caller.process.spawn(self.write_both(value, caller.client))
        self.run_until(lambda: bool(self.kept))
        return task

    def lose(self):
        """Drop the steps that were kept back, and let later ones pass."""
        self._kinds, self.kept = (), []

    def release(self):
        """Send the steps that were kept back, and let later ones pass."""
        for delivery, slot, body in self.kept:
            for machine in self.machines:
                if machine.node is not None and machine.node.table is delivery._host:
                    machine.process.call_soon_threadsafe(self._send, delivery, slot, body)
                    machine.process.call_soon_threadsafe(machine.node.core.wake)
        self.lose()

    def _on_send(self, delivery, slot, body):
        if isinstance(body, self._kinds):
            self.kept.append((delivery, slot, body))
        else:
            self._send(delivery, slot, body)
