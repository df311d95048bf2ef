"""Rule 7 in the random walk: written keys expire, and each node has a different clock.

The checker of linearizability knows no clocks, so it is not used here. Whatever the clocks say,
replicas must stay equal, the cluster must heal, and in the end no expired record may be left on any
disk, although no client reads it.
"""

import msgspec
import pytest

from kvstore.cluster.operations import Put
from kvstore.cluster.records import expires_at_ms
from kvstore.cluster.slot_table import SlotTable
from kvstore.storage.engine import Table
from kvstore.storage.tick_store import TickStore
from tests.simulation.runtime.process_loop import Violation
from tests.simulation.seeds import chunks
from tests.simulation.walks import random_walk
from tests.simulation.walks.busy_walk import BusyWorld

pytestmark = pytest.mark.long


SKEW_MS = 20_000
"""Largest difference between the clocks of two nodes."""

TTL_MS = 10_000


class ExpiringWorld(BusyWorld):
    """A walk whose clients write with a time to live."""

    def judge(self) -> None:
        self.now_ms += 200_000
        for _ in range(20):
            for node in self.nodes:
                self.now_ms += 20
                node.table.set_time(self.now_ms, 0)
                node.table.tick()
                node.end_tick()
                node.sync()
                node.end_tick()
            while self.net:
                self.deliver()
            self.check()
        for node in self.nodes:
            if any(expires_at_ms(record) for _, record in self.content(node)[0]):
                raise Violation(f"node {node.me} keeps what has expired")


def expiring(
    key: bytes, value: msgspec.Raw, content_type: str = "", ttl_ms: int = 0, expect: object = None
) -> Put:
    return Put(key, value, content_type, TTL_MS, expect if isinstance(expect, bytes) else None)


@pytest.fixture(autouse=True)
def wrong_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    set_time = SlotTable.set_time

    def skewed(table: SlotTable, now_ms: int, unix_ms: int) -> None:
        set_time(table, now_ms, now_ms + SKEW_MS * table._ctx.me)

    monkeypatch.setattr(SlotTable, "set_time", skewed)
    monkeypatch.setattr(random_walk, "Put", expiring)


@pytest.mark.parametrize("seeds", chunks(60, size=20, quick=20))
def test_replicas_agree_and_nothing_stays_whatever_the_clocks_say(seeds):
    walk_seeds(seeds)


def test_the_walk_notices_a_background_that_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvstore.cluster.scheduling.expiry.Expiry.tick", lambda expiry, ctx: None)
    with pytest.raises(Violation, match="keeps what has expired"):
        walk_seeds(range(20))


def test_the_walk_notices_an_index_that_misses_copied_records(monkeypatch) -> None:
    fill = TickStore.fill

    def bad(store, prefix, changes, entries):
        store._add_records()
        fill(store, prefix, changes, entries)
        records, store._records = store._records, {}
        store._batch.change(Table.RECORDS, records.items())

    monkeypatch.setattr(TickStore, "fill", bad)
    with pytest.raises(Violation, match="index of expiry times"):
        walk_seeds(range(20))


def walk_seeds(seeds: range) -> None:
    for seed in seeds:
        ExpiringWorld(seed).run()
