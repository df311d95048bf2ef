"""A first page behind many expired keys: its rounds, its conflicts and its timeout."""

import pytest

from kvstore.cluster.replication import scan
from kvstore.cluster.scheduling.expiry import Expiry
from kvstore.errors import Unavailable
from tests.simulation.runtime.calm_cluster import CalmCluster

DELAY_S = 0.01
ROUND_S = 4 * DELAY_S
"""From the client to the primary, on to the replicas, and back."""


@pytest.fixture(autouse=True)
def no_background_expiry(monkeypatch):
    monkeypatch.setattr(Expiry, "tick", lambda *_: None)


@pytest.fixture
def short_pages(monkeypatch):
    monkeypatch.setattr(scan, "EXPIRY_PAGE_KEYS_MAX", 2)


def behind_expired_keys(count):
    cluster = CalmCluster(4, delay_seconds=DELAY_S)
    db = cluster.caller.client
    cluster.call(db.batch({f"t:{{a}}{number:05}": 0 for number in range(count)}, ttl=1))
    cluster.call(db.put("t:{a}live", 1))
    cluster.pass_time(1.1)
    return cluster, db


async def first_pair(tx):
    return await tx.scan("t:{a}", limit=1)


def test_a_round_deletes_a_thousand_keys():
    cluster, db = behind_expired_keys(2_000)
    begun = cluster.universe.now
    assert cluster.call(db.scan_page("t:{a}", limit=1)).keys == ["t:{a}live"]
    assert cluster.universe.now - begun < 5 * ROUND_S


def test_a_transaction_does_not_conflict_with_the_deletes_of_its_scan(short_pages):
    cluster, db = behind_expired_keys(9)
    runs = []

    async def take_first(tx):
        runs.append(await first_pair(tx))
        tx.delete("t:{a}live")

    cluster.call(db.transact(take_first))
    assert runs == [[("t:{a}live", 1)]]


@pytest.mark.parametrize(
    "read",
    [
        lambda db, timeout: db.scan_page("t:{a}", timeout=timeout),
        lambda db, timeout: db.scan_page("t:", timeout=timeout),
        lambda db, timeout: db.scan_page("t:", ordered=True, timeout=timeout),
        lambda db, timeout: db.transact(first_pair, timeout=timeout),
    ],
    ids=["one slot", "all slots", "ordered", "transaction"],
)
def test_a_timeout_names_the_expired_keys(short_pages, read):
    cluster, db = behind_expired_keys(100)

    async def time_out():
        with pytest.raises(Unavailable, match="deleting many expired keys"):
            await read(db, 10 * ROUND_S)

    cluster.call(time_out())
