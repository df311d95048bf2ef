"""A transaction validates absent keys by the key logs, and never sees an inconsistent state."""

import asyncio

import pytest

from kvstore.client.exchange import Pause
from kvstore.client.transactions import read_set
from kvstore.cluster.replication.validation import Validator
from tests.simulation.runtime.held_steps import TransactingCluster

pytestmark = pytest.mark.long


class TwoClients(TransactingCluster):
    """A cluster in which a function can let another client write."""

    def __init__(self, patch, slot_count=8):
        super().__init__(patch, slot_count)
        self.other = self.another_caller()
        self.rival = self.other.client
        self.runs = 0

    async def meanwhile(self, work):
        task = self.other.process.spawn(work)
        while not task.done():  # noqa: ASYNC110 - the task belongs to another process
            await asyncio.sleep(0.0002)
        return task.result()

    def transact(self, function, **options):
        async def counted(tx):
            self.runs += 1
            return await function(tx)

        self.runs = 0
        return self.call(self.db.transact(counted, **options))

    def sequences(self):
        return [self.primary_of(n).node.table.slots[n].sequence for n in range(self.slot_count)]


def test_a_loop_over_absent_keys_writes_nothing_and_takes_linear_time(monkeypatch):
    def counting(self, validation, *arguments):
        validated.extend(validation.keys)
        return validate(self, validation, *arguments)

    async def read(tx):
        return [await tx.get(f"new:{n}") for n in range(100)]

    c = TwoClients(monkeypatch, slot_count=32)
    c.pass_time(1)
    validated, validate, before = [], Validator.validate, c.sequences()
    monkeypatch.setattr(Validator, "validate", counting)
    assert c.transact(read) == [None] * 100
    assert c.sequences() == before
    assert len(validated) < 150


@pytest.mark.parametrize("logs", ["decide", "leave doubt"])
def test_only_a_write_to_a_key_that_was_read_repeats_the_function(monkeypatch, logs):
    c = TwoClients(monkeypatch)
    if logs == "leave doubt":
        monkeypatch.setattr(Validator, "_advance", lambda *_: None)

    async def beside_other_writes(tx):
        for n in range(4):
            await tx.get(f"{{{n % 2}}}absent:{n}")
            await c.meanwhile(c.rival.batch({"{0}other": n, "{1}other": n}))

    c.transact(beside_other_writes)
    assert c.runs == 1

    async def around_a_move(tx):
        first = await tx.get("{0}coin")
        if c.runs == 1:
            await c.meanwhile(c.rival.batch({"{0}coin": 1}, deletes=["{1}coin"]))
        return first, await tx.get("{1}coin")

    c.call(c.db.put("{1}coin", 1))
    assert c.transact(around_a_move) == (1, None)


def test_a_coin_that_evades_every_read_is_not_taken_for_absent(monkeypatch):
    c = TwoClients(monkeypatch)
    places, read_records = [c.home_key, c.participant_key], read_set.read_records
    c.call(c.db.delete(places[0]))

    def evading(core, deadline, keys):
        records = {}
        for key in keys:
            if c.runs == 1:
                (other,) = {*places} - {key.decode()}
                task = c.other.process.spawn(c.rival.batch({other: 0}, deletes=[key]))
                while not task.done():
                    yield Pause(0.001)
            records |= yield from read_records(core, deadline, [key])
        return records

    monkeypatch.setattr(read_set, "read_records", evading)
    assert len(c.transact(lambda tx: tx.get_many(places))) == 1
