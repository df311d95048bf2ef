"""Rule 11: full copies take turns on a disk that has no room for all of them."""

import pytest

from kvstore.cluster.replication import copy_order
from kvstore.cluster.replication.difference import stored_bytes
from kvstore.cluster.replication.messages import Chunk, Establish
from kvstore.storage.engine import Table
from tests.cluster.test_continued_copies import small_sizes  # noqa: F401
from tests.cluster.test_long_logs import trim, write
from tests.simulation.planted import copies as planted_copies
from tests.support.core_harness import MEMBERS, Cluster

SLOTS = 12
KEYS = 60


def cluster_with_outdated_member(slots, keys, logged=0):
    """Return a cluster in which node 3 is isolated, and needs a full copy of each slot.

    Its key logs, and those of the copies, have ``logged`` entries more than a short one.
    """
    c = Cluster(owners=[MEMBERS] * slots)
    for slot in range(slots):
        write(c, keys, slot=slot, keys=keys)
        c.trim_log(1, slot)
        write(c, logged, slot=slot)
    c.isolate(3)
    for slot in range(slots):
        write(c, 10, slot=slot)
        trim(c, slot)
        write(c, logged, slot=slot)
    c.drop(1, 3)
    return c


def used_bytes(node):
    tables = (Table.RECORDS, Table.LOG)
    return stored_bytes(*(node.engine.scan(table, b"", b"\xff", limit=10_000) for table in tables))


def rows(node, number):
    prefix = node.table.slots[number].prefix
    return node.store.scan(prefix, b"", 1_000), node.store.log_entries(prefix, 0)


def catch_up(*, room_slots, freeing_rounds=1, silent_slot=None, sent_ratio_max=1.5, logged=0):
    """Let node 3 replace all its slots, and return the number of round trips.

    Its disk has room for ``room_slots`` more slots, and frees deleted records with a delay.
    """
    c = cluster_with_outdated_member(SLOTS, KEYS, logged)
    node = c.nodes[3]
    size_bytes = used_bytes(node) * (SLOTS + room_slots) // SLOTS
    slots = [slot for slot in node.table.slots if slot.number != silent_slot]
    finished, sent = [0] * freeing_rounds, 0
    c.reconnect(3)
    for rounds in range(1_000):
        finished.append(sum(slot.generation for slot in slots))
        if finished[-1] == len(slots):
            for slot in slots:
                assert rows(node, slot.number) == rows(c.nodes[1], slot.number)
            return rounds
        waste_bytes = (finished[-1] - finished[-freeing_rounds]) * size_bytes / (SLOTS + room_slots)
        node.table.set_full(full=False, spare_bytes=size_bytes - used_bytes(node) - waste_bytes)
        for message in c.drop(1, 3, Chunk, Establish):
            if message.slot != silent_slot or rounds < 2:
                sent += len(message.changes) if isinstance(message, Chunk) else 0
                c.inject(1, 3, message)
        c.sync(3)
        c.deliver(3, 1)
        c.pass_time(200)
        assert sent <= sent_ratio_max * SLOTS * KEYS, "wasted: sent too often"
        assert not any(slot.is_emptied for slot in slots), "wasted: content was deleted"
    raise AssertionError("the node has not caught up")


@pytest.mark.long
def test_r11_copies_take_turns_if_only_a_few_fit():
    catch_up(room_slots=4)


@pytest.mark.long
def test_r11_a_copy_waits_until_the_engine_has_freed_the_replaced_content():
    catch_up(room_slots=4, freeing_rounds=80)


@pytest.mark.long
def test_r11_a_silent_copy_does_not_hold_up_the_younger_ones():
    catch_up(room_slots=4, silent_slot=0)


@pytest.mark.long
def test_r11_the_oldest_copy_drops_the_younger_ones_if_it_fits_only_alone(monkeypatch):
    monkeypatch.setattr(copy_order, "FREEING_MS", 500)
    catch_up(room_slots=1.2, sent_ratio_max=3)


@pytest.mark.long
@pytest.mark.parametrize(("logged", "room_slots"), [(20, 1.2), (50, 1.1), (50, 2)])
def test_r11_the_key_logs_of_dropped_copies_leave_the_room_to_the_oldest(
    logged, room_slots, monkeypatch
):
    """Otherwise they begin again at once, and the oldest never has room for its next page."""
    monkeypatch.setattr(copy_order, "FREEING_MS", 500)
    catch_up(room_slots=room_slots, logged=logged, sent_ratio_max=5)


def replace_two_large_slots(*, room_slots, disk_shrinks):
    """Yield two slots of node 3 in each round, until the first is emptied and replaced.

    If the disk shrinks, the first emptied slot fits only without the pages of the other copy.
    """
    c = cluster_with_outdated_member(slots=2, keys=200)
    node = c.nodes[3]
    first, second = node.table.slots
    content_bytes = used_bytes(node)
    size_bytes = content_bytes * (2 + room_slots) // 2
    c.reconnect(3)
    for _ in range(600):
        if disk_shrinks and first.is_emptied:
            size_bytes = content_bytes + 100
        node.table.set_full(full=False, spare_bytes=size_bytes - used_bytes(node))
        c.deliver(1, 3)
        c.sync(3)
        c.deliver(3, 1)
        c.pass_time(500)
        if first.generation:
            return
        yield first, second
    raise AssertionError("the copies wait for each other")


@pytest.mark.long
def test_r11_younger_copies_leave_the_space_that_an_emptied_member_has_freed():
    rounds = replace_two_large_slots(room_slots=0.1, disk_shrinks=False)
    assert len({second.copy.stored_bytes for first, second in rounds if first.is_emptied}) == 1


@pytest.mark.long
def test_r11_an_emptied_member_drops_the_paused_copies_whose_space_it_needs():
    rounds = replace_two_large_slots(room_slots=0.8, disk_shrinks=True)
    assert [first for first, second in rounds if first.is_emptied and second.copy is None]


def test_r11_a_copy_that_fits_in_place_of_a_younger_one_does_not_start_again(monkeypatch):
    monkeypatch.setattr("kvstore.cluster.replication.copying.may_empty", lambda *_: False)
    rounds = replace_two_large_slots(room_slots=1.05, disk_shrinks=False)
    assert len({first.copy.begun_ms for first, _ in rounds if first.copy}) == 1


def test_r11_all_copies_run_at_once_on_a_large_disk():
    assert catch_up(room_slots=200) < 20


@pytest.mark.parametrize(
    "plant", [planted_copies.all_copies_continue, planted_copies.engine_gets_no_time_to_free]
)
def test_a_planted_bug_is_found(plant, monkeypatch):
    plant(monkeypatch)
    with pytest.raises(AssertionError, match="wasted"):
        catch_up(room_slots=4, freeing_rounds=80)
