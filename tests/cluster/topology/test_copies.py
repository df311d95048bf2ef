"""What a founder knows of the operator's choice, and whether disks have room for more copies."""

import pytest
from msgspec.structs import replace

from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.copies import DiskUse, founders_choice, lacking_room
from kvstore.cluster.topology.document import Node


def topology_of(count, replicas):
    nodes = [Node(n, f"n{n}", f"h{n}:1", f"h{n}:2") for n in range(1, count + 1)]
    return found_topology("c", "c", nodes, slot_count=4, replicas=replicas)


@pytest.mark.parametrize(
    ("founders", "copies_now", "setting", "wanted"),
    [
        (1, 1, 3, 3),
        (1, 1, 1, 1),
        (1, 1, 2, 2),
        (1, 2, 3, 2),
        (2, 2, 3, 3),
        (2, 2, 1, 3),
        (3, 1, 3, 1),
    ],
)
def test_a_number_that_the_default_does_not_give_was_chosen(founders, copies_now, setting, wanted):
    founding = topology_of(founders, 1)
    assert founders_choice(founding, replace(founding, replicas=copies_now), setting) == wanted


@pytest.mark.parametrize(("disks", "lacking"), [((0, 0, 0), []), ((7, 8, 8), [2, 3])])
def test_nodes_on_one_disk_share_its_room(disks, lacking):
    uses = {
        1: DiskUse(disks[0], slots=4, used_bytes=100, room_bytes=30),
        2: DiskUse(disks[1], slots=0, used_bytes=0, room_bytes=130),
        3: DiskUse(disks[2], slots=0, used_bytes=0, room_bytes=130),
    }
    assert lacking_room(topology_of(3, 3), uses) == lacking
