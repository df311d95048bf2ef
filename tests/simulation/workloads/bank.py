"""A bank, with or without a tag, which checks transactions in the simulation and in the nemesis.

Each customer has two accounts, and may overdraw one as far as the other covers it. An empty account
is an absent key. Every run of a function checks what it sees, also one that is not committed:

- the sum of all accounts never changes (no lost update, no inconsistent read);
- no customer is in debt (no write skew: the covering account is read, but not written);
- each teller's count of transfers is what the teller was told (a commit happens once).
"""

import asyncio
from contextlib import suppress
from functools import partial

from kvstore.client.transactions.attempts import Attempt
from kvstore.errors import KVError, OutcomeUnknown
from tests.simulation.checkers.linearizability import Batch, Delete, Put

TAG = "{bank}"


def accounts_of(tag):
    """Return the keys of the accounts; without a tag they are in several slots."""
    return [f"{tag}account:{number}" for number in range(6)]


ACCOUNTS = accounts_of(TAG)
TOTAL = 30
OPENING = {ACCOUNTS[0]: TOTAL}


def faults_of(balances, tag=TAG):
    """Return what is wrong with the accounts."""
    amounts = [balances.get(key, 0) for key in accounts_of(tag)]
    if sum(amounts) != TOTAL:
        return [f"bank: the sum of {amounts} is not {TOTAL}"]
    if any(amounts[at] + amounts[at ^ 1] < 0 for at in range(len(amounts))):
        return [f"bank: a customer is in debt: {amounts}"]
    return []


class Teller:
    """A client that transfers money and audits the bank, and adds what is wrong to ``faults``."""

    def __init__(self, db, name, rng, faults, tag=TAG):
        self.count_key = f"{tag}count:{name}"
        self._tag, self._accounts = tag, accounts_of(tag)
        self.transfers = self.unknown = self.audits = 0
        self.stopping = False
        self._last_attempt = None
        self._db, self._rng, self._faults = db, rng, faults

    async def run(self, pause_seconds):
        while not self.stopping:
            with suppress(KVError):
                await self.serve()
            if self._rng.random() < 0.3:  # otherwise tellers would rarely meet
                await asyncio.sleep(self._rng.uniform(0, pause_seconds))

    async def serve(self):
        """Make one transfer or one audit. Return the committed transfer as a `Batch`, or None."""
        if self._rng.random() < 0.7:
            await self._transfer_once()
            return self._last_attempt
        await self._db.transact(self._audit)
        self.audits += 1
        return None

    def check_count(self, count):
        """Compare the stored count of transfers with what the teller was told."""
        if not self.transfers <= count <= self.transfers + self.unknown:
            self._faults.append(f"bank: {self.count_key} is {count}, not {self.transfers}")

    async def _transfer_once(self):
        transfer = partial(self._transfer, *self._rng.sample(range(len(ACCOUNTS)), 2))
        try:
            await self._db.transact(transfer)
        except OutcomeUnknown as error:
            self.unknown += 1
            await self._db.transact(transfer, operation_id=error.operation_id)
            self.unknown -= 1
        self.transfers += 1

    async def _transfer(self, source, target, tx):
        keys = [self._accounts[at] for at in (source, source ^ 1, target)]
        balance, cover, other = [await tx.get(key, 0) for key in keys]
        amount = self._rng.choice((balance + cover, (balance + cover) // 2))
        balances = ((keys[0], balance - amount), (keys[2], other + amount))
        for key, new in balances:
            tx.put(key, new) if new else tx.delete(key)
        count = await tx.get(self.count_key, 0)
        self.check_count(count)
        tx.put(self.count_key, count + 1)
        writes = [(key, Put(new) if new else Delete()) for key, new in balances]
        self._last_attempt = Batch(
            writes=(*writes, (self.count_key, Put(count + 1))),
            reads=((keys[0], balance or None), (keys[2], other or None)),
        )

    async def _audit(self, tx):
        if self._rng.random() < 0.5:
            balances = await tx.get_many(self._accounts)
        else:
            balances = {key: await tx.get(key, 0) for key in self._accounts}
        self._faults += faults_of(balances, self._tag)


def a_read_is_no_condition(patch):
    """A commit checks only the keys that it writes."""
    commit = Attempt.commit

    def commit_carelessly(self):
        records = self.reads.records
        self.reads.records = {key: records[key] for key in records if key in self.writes}
        return commit(self)

    patch.setattr(Attempt, "commit", commit_carelessly)


def reads_are_not_validated(patch):
    """A function may see keys as they were at different times."""

    def always(self, new):
        yield from ()
        return True

    patch.setattr("kvstore.client.transactions.read_set.ReadSet._is_in_snapshot", always)


PLANTS = {plant.__name__: plant for plant in (a_read_is_no_condition, reads_are_not_validated)}
"""Bugs for the client, which the bank must notice."""
