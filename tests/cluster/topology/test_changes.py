"""Changes of the topology: their effect, their refusals, and that repeating them does no harm."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.topology.changes import (
    Away,
    AwayAfter,
    Back,
    Join,
    Lead,
    Leave,
    Pace,
    Readdress,
    Remove,
    Replicate,
    Rezone,
    Stay,
    Together,
    TopologyChange,
    Weigh,
    apply_change,
    find_node,
)
from kvstore.cluster.topology.codec import found_topology
from kvstore.cluster.topology.document import (
    ACTIVE,
    AWAY,
    LEAVING,
    Node,
    Topology,
    TopologyError,
    check_topology,
    with_changed_node,
)
from kvstore.cluster.topology.owners import owners_of


def node(number: int, **changes: object) -> Node:
    plain = Node(number, f"n{number}", f"h{number}:1", f"h{number}:2", seat=number)
    return msgspec.structs.replace(plain, **changes)


def cluster(count: int, replicas: int = 3) -> Topology:
    nodes = [node(number) for number in range(1, count + 1)]
    return found_topology("c1", "cities", nodes, slot_count=64, replicas=replicas)


def states(topology: Topology) -> dict[str, str]:
    return {node.name: node.state for node in topology.nodes}


def test_joining_twice_is_one_change() -> None:
    joined = apply_change(cluster(3), Join(node(4, zone="b", weight=2.0, state=LEAVING)))
    assert joined.node(4) == node(4, zone="b", weight=2.0, joined=2)
    assert apply_change(joined, Join(node(4))) is joined


def test_a_node_can_leave_stay_and_be_removed() -> None:
    leaving = apply_change(cluster(4), Leave("n2"))
    assert states(leaving) == {"n1": ACTIVE, "n2": LEAVING, "n3": ACTIVE, "n4": ACTIVE}
    assert apply_change(leaving, Leave("n2")) is leaving
    staying = apply_change(leaving, Stay("n2"))
    assert (staying.epoch, staying.nodes) == (3, cluster(4).nodes)
    assert [n.name for n in apply_change(leaving, Remove("n2")).nodes] == ["n1", "n3", "n4"]


def test_a_node_is_replaced_and_exactly_its_slots_move() -> None:
    before = cluster(5)
    after = apply_change(before, Join(node(9), replaces="n2"))
    assert states(after)["n2"] == LEAVING
    swapped = [tuple(9 if id_ == 2 else id_ for id_ in owners) for owners in owners_of(before)]
    assert owners_of(after) == swapped
    out = apply_change(after, Remove("n2"))
    assert owners_of(out) == swapped
    again = apply_change(out, Join(node(2), replaces="n9"))
    assert owners_of(again) == owners_of(before)
    assert states(apply_change(after, Stay("n2")))["n2"] == ACTIVE


def test_a_new_node_inherits_zone_and_weight() -> None:
    """They differ only if the new node brings its own. Otherwise copies would share a zone."""
    before = with_changed_node(cluster(4), 2, zone="b", weight=2.0)
    after = apply_change(before, Join(node(9), replaces="n2")).node(9)
    assert after is not None
    assert (after.zone, after.weight) == ("b", 2.0)
    moved = apply_change(before, Join(node(9, zone="c", weight=3.0), replaces="n2")).node(9)
    assert moved is not None
    assert (moved.zone, moved.weight) == ("c", 3.0)


def test_a_replaced_node_can_join_again() -> None:
    """Regression: it was refused, and if the other node was away, that one could not return
    either."""
    replaced = apply_change(cluster(4), Join(node(5), replaces="n1"))
    replaced = apply_change(replaced, Join(node(6), replaces="n5"))
    for name in ("n1", "n5"):
        replaced = apply_change(replaced, Remove(name))
    for meanwhile in (replaced, apply_change(replaced, Away("n6"))):
        joined = apply_change(apply_change(meanwhile, Join(node(1))), Back("n6"))
        joined = apply_change(joined, Join(node(5)))
        assert set(states(joined).values()) == {ACTIVE}
        assert len({each.seat for each in joined.nodes}) == len(joined.nodes) == 6
        with pytest.raises(
            TopologyError, match=r"'n5' is already a member, at h5:1.* --replace n5"
        ):
            apply_change(joined, Join(node(5, address="elsewhere:1")))


def test_the_message_names_the_node_that_joins_with_a_taken_address() -> None:
    """Regression: it was the node with the higher id, and ids are random."""
    members = apply_change(cluster(3), Join(node(5)))
    with pytest.raises(TopologyError, match="'n4': its HTTP address 'h5:2' is taken by node 'n5'"):
        apply_change(members, Join(node(4, http_address="h5:2")))


def test_a_new_disk_on_the_same_machine_replaces_the_old_node_at_once() -> None:
    wiped = Join(node(9, name="n2", address="h2:1", http_address="h2:2"))
    with pytest.raises(TopologyError, match=r"another disk .* --replace n2"):
        apply_change(cluster(3), wiped)
    after = apply_change(cluster(3), msgspec.structs.replace(wiped, replaces="n2"))
    assert [n.id for n in after.nodes] == [1, 3, 9]
    assert after.epoch == 2


REFUSED: dict[str, tuple[TopologyChange, str]] = {
    "a taken id": (Join(node(2, name="x", address="x:1", http_address="x:2")), "id 2 is taken"),
    "a taken name": (Join(node(9, name="n2")), "name 'n2' is taken"),
    "a taken address": (Join(node(9, address="h2:1")), "replace the node with --replace n2"),
    "a taken HTTP address": (
        Join(node(9, http_address="h2:1")),
        "node 'n9': its HTTP address 'h2:1' is taken by node 'n2'",
    ),
    "an absurd weight": (Join(node(9, weight=1e9)), "weight 1000000000.0 is not between"),
    "no such node to replace": (Join(node(9), replaces="n8"), "'n8'; its nodes are n1, n2, n3"),
    "nobody": (Leave("n8"), "no node of cluster 'cities' is 'n8'"),
    "too few for the copies": (Leave("n2"), "2 nodes are left for 3 copies"),
    "one that has not left": (Remove("n2"), "'n2' is active: run `leave` first"),
    "more copies than nodes": (Replicate(5), "5 copies need 5 active nodes, but there are 3"),
    "no copies": (Replicate(0), "0 replicas"),
    "a weight of nothing": (Weigh("n2", 0.0), "weight 0.0"),
    "a zone with spaces": (Rezone("n2", "a b"), "its zone"),
    "an address in use": (Readdress("n2", "h1:1", "h2:2"), "is taken by node 'n1'"),
    "a crawl": (Pace(copy_bytes_per_s=5), "a copy rate of 5 bytes/s"),
    "primaries in no node's zone": (Lead("moon"), "no node is in zone 'moon'"),
    "a wait of no sense": (AwayAfter(-1), "away_after_s is -1"),
    "one of three that is dead": (Away("n2"), "'n2' keeps its slots although it is down: 2 other"),
    "a negative rate": (Pace(copy_bytes_per_s=-1), "a copy rate of -1 bytes/s"),
}


@pytest.mark.parametrize(("change", "reason"), REFUSED.values(), ids=REFUSED.keys())
def test_refused_changes(change: TopologyChange, reason: str) -> None:
    with pytest.raises(TopologyError) as refused:
        apply_change(cluster(3), change)
    assert reason in str(refused.value)


def test_force_overrides_some_refusals() -> None:
    assert states(apply_change(cluster(3), Leave("n2", force=True)))["n2"] == LEAVING
    assert len(apply_change(cluster(3), Remove("n2", force=True)).nodes) == 2
    with pytest.raises(TopologyError, match="no node is active"):
        apply_change(cluster(1), Leave("n1", force=True))


@pytest.mark.parametrize("change", [Remove("n2", force=True), Join(node(4, name="n2"), "n2")])
def test_one_of_two_nodes_must_leave_before_it_is_removed(change: TopologyChange) -> None:
    """The system slot needs both nodes: without one, the other could never change anything
    again."""
    with pytest.raises(TopologyError, match="let it leave first"):
        apply_change(cluster(2, replicas=1), change)
    drained = apply_change(cluster(2, replicas=1), Leave("n2", force=True))
    assert "n2" not in states(apply_change(drained, Remove("n2")))


def test_a_node_that_is_away_has_no_slots_until_it_is_back() -> None:
    before = cluster(4)
    away = apply_change(before, Away("n2"))
    assert (states(away)["n2"], away.epoch) == (AWAY, 2)
    assert apply_change(away, Away("n2")) is away, "two nodes that decide this make one epoch"
    assert apply_change(away, Stay("n2")) is away, "only a leaving node can stay"
    assert {n for owners in owners_of(away) for n in owners} == {1, 3, 4}
    with pytest.raises(TopologyError, match="'n3' keeps its slots"):
        apply_change(away, Away("n3"))
    back = apply_change(away, Back("n2"))
    assert [{*slot} for slot in owners_of(back)] == [{*slot} for slot in owners_of(before)]
    leaving = apply_change(away, Leave("n2"))
    assert states(leaving)["n2"] == LEAVING
    assert apply_change(leaving, Back("n2")) is leaving, "a leaving node stays a leaving node"
    assert apply_change(leaving, Away("n2")) is leaving


def test_each_setting_changes_only_itself() -> None:
    topology = cluster(5)
    assert apply_change(topology, Replicate(5)).replicas == 5
    assert apply_change(topology, Replicate(1)).replicas == 1
    assert apply_change(topology, Weigh("n2", 2.0)).node(2) == node(2, weight=2.0)
    assert apply_change(topology, Rezone("n2", "b")).node(2) == node(2, zone="b")
    assert apply_change(topology, Rezone("n2", "")) is topology
    assert apply_change(topology, Readdress("n2", "x:1", "x:2")).node(2) == node(
        2, address="x:1", http_address="x:2"
    )
    paused = apply_change(topology, Pace(paused=True))
    assert (paused.paused, paused.copy_bytes_per_s) == (True, topology.copy_bytes_per_s)
    assert apply_change(topology, AwayAfter(0)).away_after_s == 0
    slow = apply_change(paused, Pace(copy_bytes_per_s=1_000_000))
    assert (slow.paused, slow.copy_bytes_per_s, slow.epoch) == (True, 1_000_000, 3)


def test_a_node_is_found_by_name_id_or_address() -> None:
    topology = cluster(3)
    for text in ("n2", "000000000002", "h2:1", "h2:2"):
        assert find_node(topology, text).id == 2


def test_combined_settings_are_one_epoch_or_none() -> None:
    topology = cluster(3)
    both = Together((Weigh("n1", 2.0), Rezone("n2", "b"), Replicate(1)))
    changed = apply_change(topology, both)
    assert (changed.epoch, changed.replicas) == (2, 1)
    assert (changed.node(1), changed.node(2)) == (node(1, weight=2.0), node(2, zone="b"))
    assert apply_change(changed, both) is changed
    with pytest.raises(TopologyError, match="no node of cluster"):
        apply_change(topology, Together((Weigh("n1", 2.0), Weigh("n8", 2.0))))


CHANGES = st.one_of(
    st.builds(Join, st.builds(node, st.integers(1, 9)), st.sampled_from(["", "n1", "n2", "n7"])),
    st.builds(Leave, st.sampled_from(["n1", "n2", "n5"]), st.booleans()),
    st.builds(Stay, st.sampled_from(["n1", "n2", "n5"])),
    st.builds(Remove, st.sampled_from(["n1", "n2", "n5"]), st.booleans()),
    st.builds(Weigh, st.just("n1"), st.floats(0.0, 2_000.0)),
    st.builds(Replicate, st.integers(0, 8)),
    st.builds(AwayAfter, st.integers(-1, 10)),
    st.builds(Away, st.sampled_from(["n1", "n2", "n5"])),
    st.builds(Back, st.sampled_from(["n1", "n2", "n5"])),
    st.builds(Pace, st.none() | st.booleans(), st.none() | st.integers(0, 200_000)),
    st.builds(Together, st.tuples(st.builds(Replicate, st.integers(0, 8)), st.just(AwayAfter(9)))),
)


@given(st.lists(CHANGES, max_size=12))
def test_any_sequence_of_changes_leaves_a_valid_topology(changes: list[TopologyChange]) -> None:
    topology = cluster(4)
    for change in changes:
        try:
            changed = apply_change(topology, change)
        except TopologyError:
            continue
        check_topology(changed)
        assert changed is topology or changed.epoch == topology.epoch + 1
        if not isinstance(change, Remove):
            assert apply_change(changed, change) is changed, "repeating it changes nothing"
        topology = changed


@given(CHANGES)
def test_changes_survive_encoding(change: TopologyChange) -> None:
    packed = msgspec.msgpack.encode(change)
    assert msgspec.msgpack.decode(packed, type=TopologyChange) == change
    assert msgspec.json.decode(msgspec.json.encode(change), type=TopologyChange) == change


def test_a_leaving_node_has_no_vote_on_how_many_are_enough() -> None:
    topology = with_changed_node(cluster(5), 5, state=LEAVING)
    apply_change(topology, Leave("n4"))
    with pytest.raises(TopologyError, match="2 nodes are left"):
        apply_change(apply_change(topology, Leave("n4")), Leave("n3"))
