"""What `kvstore accept-loss` tells the operator about the lost disks."""

from types import SimpleNamespace

import pytest

from kvstore.cli.lost_nodes import Loss, _describe
from kvstore.cluster.replication.held_copies import Rescue


@pytest.mark.parametrize(
    ("lost", "named", "said"),
    [
        ([], [], []),
        (
            [2],
            ["n2"],
            ["The lost disks can never rejoin the cluster. Keep their machines switched off."],
        ),
        ([2], [], ["The old disks of the replaced nodes can never rejoin the cluster."]),
    ],
    ids=["only damaged copies", "named", "already replaced"],
)
def test_only_disks_that_are_given_up_are_mentioned(lost, named, said):
    routes = SimpleNamespace(slot_count=16)
    survivors = SimpleNamespace(routes=routes, nodes=[], lost=named)
    rescue = Rescue(slot=11, era=1, members=(1,), copy=None)
    lines = _describe(Loss(lost, [rescue], damaged=[]), survivors)
    assert [line for line in lines if "disks" in line] == said
