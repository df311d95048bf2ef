"""The messages that bring a replica up to date fit into frames, however many keys have changed."""

import msgspec
import pytest

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.limits import ATOMIC_WRITES_MAX, FRAME_BYTES_MAX, KEY_BYTES_MAX
from kvstore.cluster.operations import Atomic, Code, Delete, Done, Put
from kvstore.cluster.replication.messages import SlotMessage
from kvstore.node.ports.checks import check_operation
from kvstore.wire.packing import encode_slots
from tests.support.core_harness import Cluster

BATCH_KEYS = FRAME_BYTES_MAX // KEY_BYTES_MAX // 4
"""So many of the longest keys fit into an atomic batch."""

BATCHES = 5
"""So many atomic batches that their keys in the key log exceed a frame."""


class FrameCheckedCluster(Cluster):
    """A cluster that encodes each message, which fails if it exceeds a frame."""

    def inject(self, sender: NodeId, to: NodeId, message: SlotMessage) -> None:
        encode_slots([message])
        super().inject(sender, to, message)


def write_many_keys(c: Cluster, at: NodeId) -> None:
    for batch in range(BATCHES):
        keys = [b"%d.%d." % (batch, number) for number in range(BATCH_KEYS)]
        c.ask(at, Atomic([Delete(key.ljust(KEY_BYTES_MAX, b"k")) for key in keys]))


def cluster_with_strayed_node() -> FrameCheckedCluster:
    """Return a cluster where node 1 was deposed after it changed many keys on its disk only."""
    c = FrameCheckedCluster()
    c.depose(1)
    write_many_keys(c, at=1)
    c.drop(1, 2)
    c.drop(1, 3)
    c.put(2, b"k", 5)
    c.settle()
    return c


def test_a_key_log_larger_than_a_frame_comes_with_a_whole_copy() -> None:
    c = FrameCheckedCluster(ids=(1, 2, 3, 4))
    c.put(1, b"k", 5)
    write_many_keys(c, at=1)
    c.settle()
    c.want((1, 2, 4))
    c.calm_down()
    assert c.holders() == {1, 2, 4}
    assert c.content(4) == c.content(1)


def test_a_deposed_primary_that_touched_too_many_keys_receives_a_whole_copy() -> None:
    c = cluster_with_strayed_node()
    c.reconnect(1)
    c.calm_down()
    assert c.content(1) == c.content(2)
    assert c.value(1, b"k") == 5


def test_a_candidate_that_touched_too_many_keys_takes_a_whole_copy() -> None:
    c = cluster_with_strayed_node()
    c.isolate(2)
    c.release(1, 3)
    for a, b in ((1, 3), (3, 1)):
        c.nodes[a].table.peer_down(2)
        c.nodes[a].table.peer_up(b)
    c.calm_down()
    assert c.serves(1)
    assert c.content(1) == c.content(3)
    assert c.value(1, b"k") == 5


@pytest.mark.parametrize(
    ("count", "key_bytes"),
    [
        (1_024, 16),
        (1_024, KEY_BYTES_MAX),
        pytest.param(ATOMIC_WRITES_MAX, 16, marks=pytest.mark.long),
    ],
)
def test_every_accepted_atomic_batch_fits_into_a_frame_to_replicas(
    count: int, key_bytes: int
) -> None:
    """The largest batch that a node accepts is among these, within a sixteenth."""
    share = FRAME_BYTES_MAX // count
    sizes = range(share * 4 // 10, share * 11 // 10, share // 16)
    refused = 0
    for value_bytes in sizes:
        value = msgspec.Raw(b"\xc5" + value_bytes.to_bytes(2, "big") + bytes(value_bytes))
        keys = [(b"{t}%d." % n).ljust(key_bytes, b"k") for n in range(count)]
        batch = Atomic([Put(key, value) for key in keys])
        fault = check_operation(batch, 1)
        if fault is None:
            assert not refused
            c = FrameCheckedCluster()
            asked = c.ask(1, batch)
            c.settle()
            assert isinstance(asked.answer, Done)
        else:
            assert fault.code is Code.TOO_LARGE
            refused += 1
    assert 0 < refused < len(sizes)
