"""Known positions save a second read, and never show a function an inconsistent state (R29)."""

import asyncio
from functools import partial

import pytest

from tests.simulation.runtime.held_steps import TransactingCluster

pytestmark = pytest.mark.long


class Pair(TransactingCluster):
    """A cluster in which another client keeps two keys equal."""

    def __init__(self, patch):
        super().__init__(patch)
        self.writer = self.another_caller()
        self.call(self.db.count())  # connects to all nodes

    async def read_both(self, tx):
        return await tx.get(self.home_key), await tx.get(self.participant_key)

    def learn(self):
        self.call(self.db.transact(self.read_both))

    def write(self, value):
        task = self.writer.process.spawn(self.write_both(value, self.writer.client))
        self.run_until(task.done, 30)
        task.result()

    def read_around(self, between, before=lambda: None):
        """Return what a transaction reads whose first run waits before and between its reads."""
        events, due = [before, between], []

        async def wait_for_event():
            if events:
                due.append(events.pop(0))
            while due:  # noqa: ASYNC110 - it is emptied from outside the process
                await asyncio.sleep(0.05)

        async def read(tx):
            await wait_for_event()
            first = await tx.get(self.home_key)
            await wait_for_event()
            return first, await tx.get(self.participant_key)

        task = self.caller.process.spawn(self.db.transact(read))
        while events:
            self.run_until(lambda: bool(due))
            due[0]()
            due.clear()
        self.run_until(task.done)
        return task.result()

    def restart(self, *, rolls_back):
        """Cut the power of all machines. A rollback returns to the disks of the last start."""
        for machine in self.machines:
            machine.crash(silently=True)
        for machine in self.machines:
            if rolls_back:
                machine.disk.put_copy_back()
            machine.start()
        self.run_until(lambda: all(map(self.primary_of, range(self.slot_count))))


def test_known_records_are_read_once(monkeypatch):
    def exchange(sends, deadline):
        sent.extend(sends)
        return real(sends, deadline)

    pair = Pair(monkeypatch)
    pair.learn()
    transport = pair.db._driver.transport
    sent, real = [], transport.exchange
    monkeypatch.setattr(transport, "exchange", exchange)
    assert pair.call(pair.db.transact(pair.read_both)) == (0, 0)
    assert len(sent) == 2


def test_a_position_learned_during_the_run_does_not_count(monkeypatch):
    pair = Pair(monkeypatch)
    assert pair.read_around(lambda: (pair.write(1), pair.learn())) == (1, 1)


@pytest.mark.parametrize("during_run", [True, False])
def test_a_client_outlives_a_rollback_of_all_disks(monkeypatch, during_run):
    pair = Pair(monkeypatch)
    pair.restart(rolls_back=False)
    for value in range(10, 15):
        pair.write(value)
    pair.call(pair.db.count())
    pair.learn()
    roll_back = partial(pair.restart, rolls_back=True)
    write = partial(pair.write, 1)
    if during_run:
        assert pair.read_around(write, before=roll_back) == (1, 1)
    else:
        roll_back()
        pair.call(pair.db.count())
        assert pair.read_around(write) == (1, 1)
