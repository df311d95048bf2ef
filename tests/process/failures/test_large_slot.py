"""A full copy continues after broken connections and a failover, also between releases."""

import pytest

import kvstore
from scripts.common.earlier_release import RELEASE_0_8, running_from
from scripts.faults.large_slot import MB, SETTINGS, LargeSlot
from tests.support.cluster_processes import kill, make_cluster
from tests.support.releases import source_of
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

SIZE_BYTES = 24 * MB


@pytest.fixture
def slot(tmp_path):
    return LargeSlot(make_cluster(tmp_path / "nodes", extra=[*SETTINGS]))


@pytest.fixture
def release_0_8(tmp_path):
    return running_from(source_of(RELEASE_0_8, tmp_path / "source"))


def leave_behind(slot):
    """Return the values, of which the receiver has only the first ones."""
    slot.grow_to(SIZE_BYTES // 2)
    slot.receiver.stop()
    slot.grow_to(SIZE_BYTES)
    slot.leave_behind()
    with kvstore.connect(slot.url, timeout=WAIT_S) as db:
        return dict(db.scan("small:"))


def assert_receiver_has(slot, values):
    for node in slot.sources:
        kill(node)
    with kvstore.connect(slot.receiver.url, timeout=WAIT_S) as db:
        assert db.get_many(values, consistency="eventual") == values


@pytest.mark.parametrize(
    "sources", ["this release", pytest.param("0.8", marks=pytest.mark.longest)]
)
def test_four_breaks_and_a_new_primary_do_not_restart_a_copy(slot, sources, request):
    for node in slot.sources if sources == "0.8" else ():
        node.prefix = request.getfixturevalue("release_0_8")
    with slot.running():
        values = leave_behind(slot)
        copied = slot.copy(breaks=4, kills_primary=True)
        assert copied.received_bytes < 1.5 * SIZE_BYTES
        assert_receiver_has(slot, values)


@pytest.mark.longest
def test_release_0_8_catches_up_with_a_directory_that_was_stopped_during_a_copy(slot, release_0_8):
    receiver = slot.receiver
    with slot.running():
        values = leave_behind(slot)
        receiver.received_bytes = 0
        receiver.faults = [(SIZE_BYTES / 3, lambda: None), (SIZE_BYTES / 2, lambda: kill(receiver))]
        slot.cluster.start_node(receiver)
        wait_for(lambda: receiver.state == "killed", "half of the copy has arrived")
        receiver.prefix = release_0_8
        assert slot.copy(breaks=0, kills_primary=False).received_bytes > SIZE_BYTES
        assert_receiver_has(slot, values)
