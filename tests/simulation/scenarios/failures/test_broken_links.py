"""Rule 10: a broken link together with a restart, or with dead nodes, stops no slot."""

from itertools import combinations

import pytest

from kvstore.cluster.operations import Absent, Get
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication import slow_nodes
from kvstore.cluster.topology.changes import Replicate
from kvstore.wire.protocol import Request
from tests.simulation.planted import elections as planted_elections
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.runtime.network import ack_timeouts
from tests.simulation.scenarios.slowness.test_slow_disks import (
    KEYS,
    SLOTS,
    happens_within,
    led_by,
    set_sync_time,
)

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _tcp_timeouts():
    with ack_timeouts():
        yield


def cut(one, other):
    one.network.cut_lastingly([(one.host, other.host), (other.host, one.host)])


def refuse(one, other):
    """Let new connections between two machines fail at once, as with a closed port."""
    connect = one.network.connect

    async def connect_unless_refused(process, factory, address):
        if {process.host, address.partition(":")[0]} == {one.host, other.host}:
            raise ConnectionRefusedError
        return await connect(process, factory, address)

    one.network.connect = connect_unless_refused


def serves_all_slots(machine):
    gets = [Get(b"key%d" % number) for number in range(60)]
    request = Request(
        1, client=1, number=1, retry=False, timeout_ms=2_000, hops=0, ops=gets, seen=[]
    )
    task = machine.process.spawn(machine.node.submit(request))
    assert machine.universe.run(machine.universe.now + 5, task.done)
    return {*map(type, task.result().results)} == {Absent}


@pytest.mark.parametrize("break_link", [cut, refuse])
@pytest.mark.parametrize("nodes", [3, 5])
def test_all_nodes_serve_and_are_ready_after_a_restart_behind_a_broken_link(nodes, break_link):
    cluster = CalmCluster(SLOTS, nodes=nodes)
    first, *_, last = cluster.machines
    last.stop()
    cluster.pass_time(2)
    break_link(first, last)
    last.start()
    cluster.pass_time(10)
    for _ in range(5):
        for machine in cluster.machines:
            assert serves_all_slots(machine)
            assert machine.node.board.not_ready_reason() == ""
        cluster.pass_time(0.7)


def with_copies(copies):
    cluster = CalmCluster(SLOTS, nodes=copies)
    first = cluster.machines[0]
    first.process.spawn(first.node.membership.change(Replicate(copies), 10_000))
    cluster.pass_time(10)
    for slot in first.node.table.slots[:SLOTS]:
        assert [*map(len, slot.config.sets)] == [copies]
    return cluster


def only_member_with_a_quorum_serves(copies):
    cluster = with_copies(copies)
    left, middle, right, *others = cluster.machines
    for machine in others:
        machine.crash(silently=False)
    cluster.pass_time(2)
    cut(left, right)
    cluster.pass_time(12)
    return len(led_by(middle)) == SLOTS and all(map(serves_all_slots, (left, middle, right)))


@pytest.mark.parametrize("copies", [4, 5])
def test_a_primary_without_a_quorum_gives_way_to_a_member_with_one(copies):
    assert only_member_with_a_quorum_serves(copies)


def test_a_primary_without_a_quorum_that_keeps_its_vote_is_noticed(monkeypatch):
    planted_elections.primary_supports_no_candidate(monkeypatch)
    assert not only_member_with_a_quorum_serves(5)


@pytest.mark.parametrize("silently", [False, True])
def test_a_minority_keeps_its_primaries_for_a_partial_backup(silently):
    cluster = with_copies(5)
    survivors = cluster.machines[:2]
    before = [*map(led_by, survivors)]
    for machine in cluster.machines[2:]:
        machine.crash(silently=silently)
    cluster.pass_time(12)
    assert [*map(led_by, survivors)] == before


def successor_that_needs_a_slow_disk(sync_s):
    """Kill the primary of slot 0. Return the cluster, that successor, and the member after it."""
    cluster = with_copies(5)
    by_id = {machine.id: machine for machine in cluster.machines}
    members = cluster.machines[0].node.table.members_of(0)
    dead, successor, other, distant, slow = (by_id[member] for member in members)
    set_sync_time([slow], sync_s)
    cut(successor, distant)
    cluster.call(cluster.caller.client.put_many(dict.fromkeys(KEYS, 1)))
    cluster.pass_time(10)
    dead.crash(silently=False)
    return cluster, successor, other


def test_a_member_that_reaches_a_quorum_only_with_a_hung_disk_does_not_lead():
    cluster, _, other = successor_that_needs_a_slow_disk(sync_s=1e6)
    assert happens_within(cluster, 6, lambda: 0 in led_by(other))
    assert not happens_within(cluster, 10, lambda: 0 not in led_by(other))


def test_timers_allow_for_a_slow_disk_that_only_a_node_behind_a_broken_link_needs(monkeypatch):
    monkeypatch.setattr(slow_nodes, "OUTLIER_SYNC_MS", 10_000)
    cluster, successor, other = successor_that_needs_a_slow_disk(sync_s=2)
    assert happens_within(cluster, 20, lambda: 0 in led_by(successor))
    assert not happens_within(cluster, 5, lambda: 0 not in led_by(successor))
    assert other.node.table.commit_ms([0]) >= 2_000


def test_a_vote_may_need_a_slow_disk_that_the_coordinator_cannot_reach():
    cluster = CalmCluster(SLOTS, nodes=5)
    cluster.call(cluster.caller.client.batch(dict.fromkeys(KEYS, 0)))
    by_id = {machine.id: machine for machine in cluster.machines}
    table = cluster.machines[0].node.table
    key_of = {slot_of(key.encode(), SLOTS): key for key in KEYS}
    members = {slot: [by_id[member] for member in table.members_of(slot)] for slot in key_of}
    home, participant = next(
        (one, other)
        for one, other in combinations(sorted(key_of), 2)
        if {*members[one]}.isdisjoint(members[other][1:])
        and members[one][0] is not members[other][0]
    )
    _, dead, slow = members[participant]
    set_sync_time([slow], 4)
    dead.crash(silently=False)
    cut(members[home][0], slow)
    cluster.pass_time(10)
    writes = {key_of[home]: 1, key_of[participant]: 1}
    client = cluster.caller.client
    cluster.call(client.batch(writes, timeout=50))
    assert cluster.call(client.get_many(writes, timeout=50)) == writes
