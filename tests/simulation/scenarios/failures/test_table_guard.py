"""When `build` returns, each node that can serve guards the table, whatever it has missed."""

from itertools import count

import pytest
from msgspec import Raw

from kvstore import recipes
from kvstore.cluster.operations import Code, Done, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.wire.protocol import Request
from tests.simulation.planted.registry import all_bugs
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.simulation.workloads.tables import User

SLOTS = 8


async def is_stored_plainly(node):
    """Ask a node itself for a plain write. A refusal by another node would tell it of the table."""
    slot = min(slot for slot, _ in node.table.led())
    key = next(k for k in (b"user:%d" % n for n in count()) if slot_of(k, SLOTS) == slot)
    request = Request(
        id=0,
        client=1,
        number=1,
        retry=False,
        timeout_ms=1_500,
        hops=0,
        ops=[Put(key, Raw(b"\x01"))],
        seen=[b""],
    )
    (result,) = (await node.submit(request)).results
    is_cut_off = not isinstance(result, Done) and result.code is Code.UNAVAILABLE
    assert isinstance(result, Done) or is_cut_off or "belongs to the table" in result.detail
    return isinstance(result, Done)


def is_unguarded_after_absence(is_frozen):
    cluster = CalmCluster(SLOTS)
    db, away = cluster.caller.client, cluster.machines[2]
    if is_frozen:
        away.process.pause()
    else:
        away.crash(silently=True)
    cluster.call(recipes.table(db, "user", type=User, index=["city"]).build())
    cluster.pass_time(1)
    if is_frozen:
        away.process.resume()
    else:
        away.start()
    while not (away.node and away.node.table.led()):
        cluster.pass_time(0.001)
    write = away.process.spawn(is_stored_plainly(away.node))
    cluster.pass_time(2)
    return write.result()


@pytest.mark.parametrize("is_frozen", [False, True])
def test_a_node_that_was_away_guards_the_table_when_it_leads_again(is_frozen):
    assert not is_unguarded_after_absence(is_frozen)


@pytest.mark.long
def test_both_sides_of_a_partition_guard_a_table_whose_builder_reaches_both():
    cluster = CalmCluster(SLOTS, nodes=5)
    few, many = cluster.machines[:2], cluster.machines[2:]
    links = [(one.host, other.host) for one in few for other in many]
    cluster.caller.process.network.cut(links + [link[::-1] for link in links])
    cluster.pass_time(20)
    cluster.call(recipes.table(cluster.caller.client, "user", type=User, index=["city"]).build())
    assert all(any(each.node.table.led() for each in side) for side in (few, many))
    leaders = [each for each in cluster.machines if each.node.table.led()]
    writes = [each.process.spawn(is_stored_plainly(each.node)) for each in leaders]
    cluster.pass_time(2)
    assert not any(write.result() for write in writes)


def test_the_planted_bug_in_the_guard_is_found(monkeypatch):
    all_bugs()["returning_node_gets_no_names"].apply(monkeypatch)
    assert is_unguarded_after_absence(is_frozen=False)
