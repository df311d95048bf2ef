"""Rule 38: one slow node does not hold up a healthy quorum. All times are virtual."""

from random import Random

import pytest

from kvstore.cluster.placement.slots import slot_of
from tests.simulation.planted import elections as planted_elections
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.scenarios.slowness.test_slow_disks import (
    KEYS,
    SLOTS,
    happens_within,
    led_by,
    set_sync_time,
)

pytestmark = pytest.mark.long

HUNG_S = 1e6
FAST_S = 0.001


def rounds(cluster):
    """Return the highest ballot round of each slot, which counts its elections."""
    tables = [machine.node.table for machine in cluster.machines if machine.node]
    return [max(t.slots[n].promised.round for t in tables if t.slots[n]) for n in range(SLOTS)]


def write(cluster):
    cluster.call(cluster.caller.client.put_many(dict.fromkeys(KEYS, 1), timeout=1))


@pytest.mark.parametrize(("nodes", "sync_s"), [(3, 0.6), (3, HUNG_S), (5, 5)])
def test_the_others_take_the_slots_of_a_slow_disk_in_one_election(nodes, sync_s):
    cluster = CalmCluster(SLOTS, nodes=nodes)
    *healthy, slow = cluster.machines
    expected = [count + (n in led_by(slow)) for n, count in enumerate(rounds(cluster))]
    set_sync_time([slow], sync_s)
    write(cluster)
    assert happens_within(cluster, 6, lambda: len(led_by(*healthy)) == SLOTS)
    for _ in range(5):
        write(cluster)
        cluster.pass_time(3)
    assert rounds(cluster) == expected
    (named,) = healthy[0].node.board.status().slow_nodes
    assert (named.name, named.cause) == (slow.host, "disk")
    assert slow.node.board.status().sync_ms_recent >= 1_000 * min(sync_s, 15)


def test_the_others_take_the_slots_of_a_node_behind_a_congested_link():
    cluster = CalmCluster(SLOTS)
    *healthy, slow = cluster.machines
    slow.network.bytes_per_s[slow.host] = 100_000
    values = dict.fromkeys(KEYS, Random(0).randbytes(40_000))  # twice what the link carries
    for _ in range(15):
        cluster.caller.process.spawn(cluster.caller.client.put_many(values, timeout=300))
        cluster.pass_time(1)
    assert len(led_by(*healthy)) == SLOTS
    assert not happens_within(cluster, 30, lambda: len(led_by(*healthy)) < SLOTS)
    assert [node.cause for node in healthy[0].node.board.status().slow_nodes] == ["links"]


def test_a_replaced_primary_steps_down_before_its_congested_links_deliver_the_election():
    """Until then, the watches at that node would be silent."""
    cluster = CalmCluster(SLOTS)
    *healthy, slow = cluster.machines
    slow.network.bytes_per_s[slow.host] = 100_000
    keys = [key for key in KEYS if slot_of(key.encode(), SLOTS) not in led_by(slow)]
    for key in keys:
        cluster.call(cluster.caller.client.put(key, Random(0).randbytes(4_000_000 // len(keys))))
    assert happens_within(cluster, 15, lambda: len(led_by(*healthy)) == SLOTS)
    assert happens_within(cluster, 3, lambda: not led_by(slow))


def test_a_slot_that_congests_each_of_its_primaries_does_not_keep_moving():
    cluster = CalmCluster(SLOTS)
    network = cluster.machines[0].network
    network.bytes_per_s.update({machine.host: 200_000 for machine in cluster.machines})
    occupy = network.occupy
    network.occupy = lambda here, _, size: occupy(here, "", size)  # limit only outgoing traffic
    value = Random(0).randbytes(50_000)

    async def keep_writing(key):
        while True:
            await cluster.caller.client.put(key, value, timeout=60)

    busy = slot_of(b"{t}", SLOTS)
    before = rounds(cluster)[busy]
    for number in range(16):
        cluster.caller.process.spawn(keep_writing(f"{{t}}{number}"))
    cluster.pass_time(60)
    assert 0 < rounds(cluster)[busy] - before < len(cluster.machines)


def test_a_slow_disk_deposes_nobody_after_a_pause():
    cluster = CalmCluster(SLOTS)
    *healthy, slow = cluster.machines
    set_sync_time([slow], 1)
    slow.process.pause()
    assert happens_within(cluster, 5, lambda: len(led_by(*healthy)) == SLOTS)
    slow.process.resume()
    cluster.pass_time(10)
    assert not happens_within(cluster, 15, lambda: len(led_by(*healthy)) < SLOTS)


def test_a_slow_node_still_leads_and_votes_when_it_is_needed():
    cluster = CalmCluster(SLOTS)
    healthy, victim, slow = cluster.machines
    set_sync_time([slow], 2)
    write(cluster)
    cluster.pass_time(6)
    victim.crash(silently=False)
    assert happens_within(cluster, 13, lambda: len(led_by(healthy, slow)) == SLOTS)


def slots_return_once_after_a_minute():
    cluster = CalmCluster(SLOTS)
    slow = cluster.machines[0]
    own = led_by(slow)
    expected = [count + 2 * (n in own) for n, count in enumerate(rounds(cluster))]
    set_sync_time([slow], 1)
    write(cluster)
    assert happens_within(cluster, 6, lambda: not led_by(slow))
    set_sync_time([slow], FAST_S)
    write(cluster)
    is_early = happens_within(cluster, 58, lambda: led_by(slow))
    cluster.pass_time(8)
    return not is_early and led_by(slow) == own and rounds(cluster) == expected


def primaries_stay_while_all_disks_are_slow():
    """The nodes are idle, so one of them notices long before the others would."""
    cluster = CalmCluster(SLOTS)
    cluster.pass_time(3)
    before = rounds(cluster)
    first = cluster.machines[0]
    for sync_s in (0.6, FAST_S, 5, FAST_S):
        set_sync_time(cluster.machines, sync_s)
        first.process.call_soon(first.node.commit.write, first.node.engine.batch(), lambda: None)
        cluster.pass_time(15)
    return rounds(cluster) == before


def hung_primary_stays_where_it_is_needed():
    """It still serves reads, whereas an election would need its disk."""
    cluster = CalmCluster(SLOTS, nodes=5)
    hung, dead, *_ = cluster.machines
    needed = {n for n in led_by(hung) if dead.id in hung.node.table.members_of(n)}
    assert needed
    dead.crash(silently=False)
    cluster.pass_time(2)
    set_sync_time([hung], HUNG_S)
    cluster.pass_time(16)
    return needed <= led_by(hung)


PLANTS = {
    planted_elections.demotion_ends_at_once: slots_return_once_after_a_minute,
    planted_elections.demotion_never_ends: slots_return_once_after_a_minute,
    planted_elections.outlier_is_slow_at_once: primaries_stay_while_all_disks_are_slow,
    planted_elections.slow_primary_is_replaced_without_a_fast_quorum: (
        hung_primary_stays_where_it_is_needed
    ),
}


@pytest.mark.parametrize("holds", [*dict.fromkeys(PLANTS.values())])
def test_slots_move_only_when_that_helps(holds):
    assert holds()


@pytest.mark.parametrize("plant", PLANTS)
def test_a_planted_bug_is_noticed(plant, monkeypatch):
    plant(monkeypatch)
    assert not PLANTS[plant]()
