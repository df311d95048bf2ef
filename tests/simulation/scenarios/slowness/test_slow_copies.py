"""Rule 11: behind a slow link or on a slow disk, a node gets its data in time, and about once."""

from math import inf

import pytest

from kvstore.cluster.replication import difference, transfer
from kvstore.node.ports import peers
from tests.simulation.faults.slowness import BALLAST_PREFIX, SENT_RATIO_MAX, counting_pages
from tests.simulation.planted import copies as planted_copies
from tests.simulation.runtime.calm_cluster import CalmCluster

pytestmark = pytest.mark.long

VALUES = 200
VALUE_BYTES = 20_000


def catch_up(*, slots, is_replaced, bytes_per_s=inf, sync_s=0.0):
    """Let a node fetch the values that it has missed, while a client writes to a slot."""
    cluster = CalmCluster(slots)
    db, machine, universe = cluster.caller.client, cluster.machines[2], cluster.universe
    machine.crash(silently=False)
    for number in range(VALUES):
        cluster.call(db.put(f"{BALLAST_PREFIX}{number}", bytes(VALUE_BYTES)))
    if is_replaced:
        machine.new_disk()
        machine.replaces = machine.host
    machine.network.bytes_per_s[machine.host] = bytes_per_s
    machine.disk.lasting_sync_s = sync_s
    machine.start()

    def count_stored():
        node = machine.node
        held = [slot for slot in node.table.slots if slot and slot.holds_state] if node else []
        rows = [row for slot in held for row in node.store.scan(slot.prefix, b"", 2 * VALUES)]
        return sum(key.startswith(BALLAST_PREFIX.encode()) for key, _ in rows)

    deadline = universe.now + 10 + 30 * sync_s + 1.3 * VALUES * VALUE_BYTES / bytes_per_s
    with counting_pages() as counts:
        while count_stored() < VALUES:
            assert universe.now < deadline, "too slow"
            cluster.call(db.incr("counter"))
            cluster.pass_time(0.5)
            assert counts.total() <= SENT_RATIO_MAX * VALUES, "sent too often"


def full_copies_wait_in_the_queue(patch):
    catch_up(slots=32, is_replaced=True, bytes_per_s=400_000)


def requests_wait_for_the_disk(patch):
    catch_up(slots=16, is_replaced=True, sync_s=3.0)


def differences_wait_in_the_queue(patch):
    catch_up(slots=8, is_replaced=False, bytes_per_s=400_000)


def a_page_takes_over_ten_seconds(patch):
    patch.setattr(transfer, "PAGE_BYTES", 1_500_000)
    catch_up(slots=1, is_replaced=False, bytes_per_s=120_000)


def a_frame_takes_over_thirty_seconds(patch):
    catch_up(slots=1, is_replaced=False, bytes_per_s=110_000)


def the_queue_overflows(patch):
    patch.setattr(transfer, "PAGE_BYTES", 100_000)
    patch.setattr(peers, "PEER_UNSENT_BYTES_MAX", 250_000)
    patch.setattr(peers, "CAUGHT_UP_BYTES", 15_000)
    catch_up(slots=8, is_replaced=False, bytes_per_s=400_000)


def differences_wait_for_memory(patch):
    patch.setattr(transfer, "PAGE_BYTES", 100_000)
    patch.setattr(difference, "DIFFERENCE_BYTES_MAX", 700_000)
    catch_up(slots=8, is_replaced=False, bytes_per_s=200_000)


def a_slow_disk_joins_a_busy_slot(patch):
    cluster = CalmCluster(1)
    machine = cluster.machines[2]
    machine.crash(silently=False)
    cluster.call(cluster.caller.client.incr("counter"))
    machine.new_disk()
    machine.replaces = machine.host
    machine.disk.lasting_sync_s = 0.3
    machine.start()
    deadline = cluster.universe.now + 15
    while machine.id not in cluster.machines[0].node.table.members_of(0):
        assert cluster.universe.now < deadline, "too slow"
        cluster.call(cluster.caller.client.incr("counter"))
        cluster.pass_time(0.1)


def test_r14_a_learner_that_is_slower_than_the_quorum_becomes_a_member(monkeypatch):
    a_slow_disk_joins_a_busy_slot(monkeypatch)


@pytest.mark.parametrize(
    "case",
    [
        full_copies_wait_in_the_queue,
        requests_wait_for_the_disk,
        differences_wait_in_the_queue,
        a_page_takes_over_ten_seconds,
        a_frame_takes_over_thirty_seconds,
        the_queue_overflows,
        differences_wait_for_memory,
    ],
)
def test_r11_the_data_is_sent_about_once(case, monkeypatch):
    case(monkeypatch)


@pytest.mark.parametrize(
    ("plant", "case"),
    [
        (planted_copies.slow_page_counts_as_lost, full_copies_wait_in_the_queue),
        (planted_copies.slow_page_counts_as_lost, requests_wait_for_the_disk),
        (planted_copies.silent_transfer_is_deleted, a_page_takes_over_ten_seconds),
        (planted_copies.difference_resumes_with_first_page, differences_wait_for_memory),
        (planted_copies.slow_learner_is_never_ready, a_slow_disk_joins_a_busy_slot),
    ],
)
def test_a_planted_bug_is_found(plant, case, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match=r"too slow|sent too often"):
        case(monkeypatch)
