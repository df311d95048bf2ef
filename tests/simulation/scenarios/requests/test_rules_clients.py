"""Rules 40 to 45: what clients may assume about whole nodes, also if each read ends a slice.

Further tests of rule 43 are in `tests/cluster/test_watches.py` and `tests/node/test_watching.py`.
Those of rule 45 are in `tests/simulation/search/test_large_values.py` and
`tests/security/test_access.py`.
"""

import asyncio
from array import array
from itertools import count

import pytest
from msgspec.structs import replace

from kvstore.client.transactions.reading import split_positions
from kvstore.cluster.large_values import PART_BYTES, READERS_MS
from kvstore.cluster.operations import Code, Found, Get, Incr, Scan, Validation
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import record_version, unpack_version
from kvstore.node import garbage_collection, watching
from kvstore.node.routing import answer_limits, route_table, router, slices
from kvstore.node.routing.pending_request import NO_ROOM
from kvstore.node.snapshots import participant
from kvstore.security.access import Access, refusal
from kvstore.values.codec import version_from_text
from kvstore.wire.protocol import Request
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.workloads.points import Points

SLOTS = 8
SLOT = slot_of(b"{a}", SLOTS)
KEYS = [b"{a}%d" % number for number in range(10)]
PAGE = Scan(SLOT, b"{a}", after=b"", limit=100, values=True, positions=True)
MERGE = replace(PAGE, limit=-100, start=b"{", slots=array("H", [SLOT]).tobytes())


class ColdCluster(CalmCluster):
    """Has `KEYS`, all of one version."""

    def __init__(self):
        super().__init__(SLOTS)
        self.pass_time(1)
        self.db = self.caller.client
        self.version = self.write(0)
        self.slow_down_reads(0.005)
        leader = self.machines[0].node.table.leader_of(SLOT)
        self.primary, *self.replicas = sorted(self.machines, key=lambda each: each.id != leader)

    def write(self, value):
        return version_from_text(self.call(self.db.batch(dict.fromkeys(KEYS, value))))

    def keep_writing(self):
        async def write():
            for value in count():
                await self.db.batch(dict.fromkeys(KEYS, value))

        self.caller.process.spawn(write())

    def send(self, machine, ops, *, retry=False, offsets=()):
        """Give a node a request; return the task that has the results."""
        request = Request(
            id=1,
            client=7,
            number=1,
            retry=retry,
            timeout_ms=9_000,
            hops=0,
            ops=ops,
            seen=[],
            offsets=[*offsets],
        )

        async def submit():
            return (await machine.node.submit(request)).results

        return machine.process.spawn(submit())

    def ask(self, machine, ops, **options):
        task = self.send(machine, ops, **options)
        assert self.universe.run(self.universe.now + 10, task.done)
        return task.result()


@pytest.fixture
def cluster():
    return ColdCluster()


@pytest.fixture(params=["direct", "forwarded"])
def asked(request, cluster):
    return cluster.primary if request.param == "direct" else cluster.replicas[0]


@pytest.fixture
def backup(cluster):
    nodes = Points(cluster.machines, cluster.caller).nodes
    yield nodes
    cluster.call(nodes.close())


def test_r40_any_part_of_a_request_can_be_retried_at_any_node(cluster, monkeypatch):
    for module in (router, slices):
        monkeypatch.setattr(module, "SLICE_OPERATIONS", 5)
    ops = [Incr(b"counter:%d" % number, number) for number in range(24)]
    first = cluster.ask(cluster.primary, ops)
    assert [result.value for result in first] == [*range(24)]
    for machine in cluster.machines:
        assert cluster.ask(machine, ops[1::2], retry=True, offsets=range(1, 24, 2)) == first[1::2]


def test_r40_a_full_answer_has_a_result_and_refuses_the_other_reads(cluster, monkeypatch):
    monkeypatch.setattr(answer_limits, "ANSWER_BYTES_MAX", 1)
    first, *others = cluster.ask(cluster.primary, [*map(Get, KEYS)])
    assert isinstance(first, Found)
    assert set(others) == {NO_ROOM}


def test_r41_no_answer_names_an_uncommitted_position(cluster, asked, monkeypatch):
    monkeypatch.setattr(route_table, "POSITION_ADVANCE", 1)
    for machine in cluster.machines:
        machine.disk.lasting_sync_s = 1.0
    writing = cluster.caller.process.spawn(cluster.db.put(b"{a}new", 1))
    cluster.pass_time(0.05)
    validation = Validation({SLOT: cluster.version}, [b"{a}new"])
    reads = [PAGE, MERGE, Scan(SLOT, b"", b"", 0, False, validation=validation)]
    tasks = []
    for read in reads:  # one at a time, or they would share a forwarded request
        tasks.append(cluster.send(asked, [read]))
        cluster.pass_time(0.25)
    assert not any(task.done() for task in tasks)
    assert split_positions(asked.node.routes(1, 0, 0).positions)[SLOT] <= cluster.version
    cluster.pass_time(2)
    page, merge, validated = (task.result()[0] for task in tasks)
    version = version_from_text(writing.result())
    assert page.positions == merge.positions == validated.positions[SLOT] == version


def test_r41_sequences_continue_at_a_new_primary(cluster):
    cluster.primary.crash(silently=False)
    version = cluster.write(1)
    assert version > cluster.version
    assert unpack_version(version).sequence > unpack_version(cluster.version).sequence


@pytest.mark.parametrize("scan", [PAGE, MERGE], ids=["page", "merge"])
def test_r42_a_page_has_the_first_keys_as_of_its_position(cluster, asked, scan):
    cluster.keep_writing()
    pages = cluster.ask(asked, [scan] * 12)
    for page in pages:
        assert page.keys
        assert page.keys == (KEYS[: len(page.keys)] if page.more else KEYS)
        assert set(map(record_version, page.records)) == {page.positions}
    assert pages[0].positions < pages[-1].positions, "no write ran between the slices"


@pytest.mark.parametrize(("keys", "value_bytes"), [(4_096, 1), (8, 500_000)])
def test_r42_disk_waits_do_not_end_the_page_of_one_slot(keys, value_bytes):
    cluster = CalmCluster(SLOTS, nodes=1)
    db = cluster.caller.client
    names = [f"{{a}}{number:04}" for number in range(keys)]
    cluster.call(db.put_many(dict.fromkeys(names, bytes(value_bytes))))
    cluster.call(db.put_many({f"{{a}}0000:{number}": 0 for number in range(31)}, ttl=60))
    (machine,) = cluster.machines
    machine.clock.skew_ms = 61_000
    cluster.slow_down_reads(0.005)
    before = machine.node.router.reads_total
    assert cluster.call(db.scan_page("{a}", limit=None)).keys == names
    assert machine.node.router.reads_total == before + 1


def test_r42_a_page_that_is_joined_from_several_prefixes_cannot_have_a_position():
    access = Access("limited", read=(b"{a}1", b"{a}2"))
    assert refusal(access, PAGE).code is Code.FORBIDDEN


def test_r43_an_operation_is_not_split_between_frames(cluster, monkeypatch):
    monkeypatch.setattr(watching, "FRAME_BYTES", 1)

    async def watch():
        async with cluster.db.watch("{a}") as changes:
            await cluster.db.batch(dict.fromkeys(KEYS, 1))
            return [(await anext(changes)).key.encode() for _ in KEYS]

    assert cluster.call(watch()) == KEYS


def test_r44_concurrent_reads_of_a_snapshot_agree_on_all_holders(cluster, backup, monkeypatch):
    monkeypatch.setattr(participant, "PAGE_BYTES", 200)
    (page,) = cluster.ask(cluster.primary, [PAGE])
    snapshot = cluster.call(backup.take_marked_snapshot(None)).snapshot
    cluster.keep_writing()

    async def by_pages(address):
        pages = backup.read_slot(snapshot, SLOT, address)
        return [record async for rows in pages for _, record in rows]

    async def by_keys(address):
        records = []
        while keys := [(SLOT, key) for key in KEYS[len(records) :]]:
            records += await backup.read_records(snapshot, keys, address)
        return records

    async def read():
        holders = [snapshot.nodes[place] for place in snapshot.holders[SLOT]]
        return await asyncio.gather(*map(by_pages, holders), *map(by_keys, holders))

    assert cluster.call(read()) == [page.records] * 6


@pytest.fixture
def frequent_collection(monkeypatch):
    monkeypatch.setattr(garbage_collection, "ROUND_S", 1.0)
    monkeypatch.setattr(garbage_collection, "EXISTENCE_CACHE_S", 1.0)


@pytest.mark.long
def test_r44_a_snapshot_keeps_the_parts_of_a_replaced_value(frequent_collection, cluster, backup):
    def parts_after_collection():
        cluster.pass_time(READERS_MS / 1_000 + 5)
        node = cluster.primary.node
        return sum(len(node.store.part_keys(slot.prefix, b"", 9)) for slot in node.table.slots)

    cluster.call(cluster.db.put("large", bytes(2 * PART_BYTES)))
    snapshot = cluster.call(backup.take_marked_snapshot(None)).snapshot
    renewing = cluster.caller.process.spawn(backup.keep_alive(snapshot))
    cluster.call(cluster.db.put("large", "small"))
    assert parts_after_collection() == 2
    renewing.cancel()
    cluster.call(backup.end(snapshot, is_complete=False))
    assert parts_after_collection() == 0
