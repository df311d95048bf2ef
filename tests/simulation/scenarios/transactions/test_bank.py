"""Transactions in virtual time, while their processes and the nodes are killed and cut off."""

import random
from contextlib import suppress

import pytest

from kvstore.errors import VersionConflict
from tests.simulation.seeds import chunks
from tests.simulation.workloads.bank import ACCOUNTS, OPENING, PLANTS, Teller, faults_of
from tests.simulation.workloads.worker_pool import WORKERS, WorkerPool


def open_bank(seed, pause_seconds):
    tellers, faults = [], []

    async def work(db):
        teller = Teller(db, len(tellers), random.Random(f"{seed} {len(tellers)}"), faults)
        tellers.append(teller)
        if len(tellers) <= WORKERS:  # the others are hired when the bank is open
            with suppress(VersionConflict):
                await db.batch(OPENING | {"{bank}open": True}, if_absent=["{bank}open"])
        await teller.run(pause_seconds)

    return WorkerPool(seed, work), tellers, faults


@pytest.mark.parametrize("seeds", chunks(30, size=1, quick=0))
def test_the_bank_keeps_its_sum(seeds):
    for seed in seeds:
        pool, tellers, faults = open_bank(seed, pause_seconds=2.0)
        pool.suffer()
        pool.close()
        balances = pool.cluster.call(pool.cluster.caller.client.get_many(ACCOUNTS))
        assert faults + faults_of(balances) == []
        assert sum(teller.transfers for teller in tellers) > 50
        assert sum(teller.audits for teller in tellers) > 20


@pytest.mark.parametrize(
    ("plant", "words"), [("a_read_is_no_condition", "in debt"), ("reads_are_not_validated", "sum")]
)
@pytest.mark.long
def test_the_bank_notices_a_planted_bug(plant, words, monkeypatch):
    PLANTS[plant](monkeypatch)
    pool, _, faults = open_bank(1, pause_seconds=0.01)
    universe = pool.cluster.universe
    universe.run(universe.now + 30, lambda: bool(faults))
    pool.close()
    assert words in faults[0]
