"""Which nodes must not stop: the census of slots by their members, and what `can-stop` says."""

import json
from copy import copy
from functools import partial

import pytest
from msgspec.structs import replace

from kvstore.cli import quorums
from kvstore.cli.admin import ask_report
from kvstore.node.status.census import Census, take_census
from kvstore.node.status.placement_records import ConfigStatus, QuorumsStatus
from tests.support.cluster_processes import command_here
from tests.support.fake_admin import FakeAdmin


def ids(text: str) -> set[int]:
    return set(map(int, text.split()))


def census(*configs: ConfigStatus, up: str = "1 2 3 4", cut: dict[int, list[int]] = {}) -> Census:  # noqa: B006
    return take_census(configs, ids(up), cut)


def config(members: str, slots: int, *, joint: str = "", learners: str = "") -> ConfigStatus:
    sets = [list(ids(members))] + ([list(ids(joint))] if joint else [])
    return ConfigStatus(sets, list(ids(learners)), slots, True)


def test_of_three_members_one_can_stop_but_not_two() -> None:
    found = census(config("1 2 3", 7), config("2 3 4", 5))
    assert found.lost_without({1}) == 0
    assert found.lost_without({1, 2}) == 7
    assert found.lost_without({2, 3}) == 12


def test_with_one_member_down_no_other_can_stop() -> None:
    found = census(config("1 2 3", 7), config("2 3 4", 5), up="2 3 4")
    assert found.lost_without({4}) == 0
    assert found.lost_without({2}) == 7
    assert found.lost_without({1}) == 0, "it is down already"


def test_while_members_change_each_set_needs_its_majority() -> None:
    found = census(config("1 2", 3, joint="2 3 4"))
    assert found.lost_without({1}) == 3
    assert found.lost_without({3}) == 0


def test_nodes_that_cannot_reach_each_other_are_no_quorum() -> None:
    """Regression: with a cut link between n1 and n3, n2 was said to be dispensable."""
    found = census(config("1 2 3", 7), cut={1: [3]})
    assert found.lost_without({2}) == 7
    assert found.lost_without({1}) == 0


def test_learners_do_not_count() -> None:
    assert census(config("1 2 3", 7, learners="4")).lost_without({4}) == 0


def test_slots_that_are_already_down_are_not_counted() -> None:
    assert census(config("1 2 3", 7), up="1 4").lost_without({1}) == 0


def test_pairs_of_nodes_and_zones_are_sorted_by_lost_slots() -> None:
    found = census(config("1 2 3", 7), config("2 3 4", 5))
    pairs = found.worst_pairs({n: f"n{n}" for n in range(1, 5)})
    assert pairs[0] == ("n2+n3", 12)
    assert len(pairs) == 5
    assert found.worst_pairs({1: "a", 2: "a", 3: "b", 4: "b"}) == [], "each zone alone stops them"


def report_quorums(admin: FakeAdmin, *, full: str = "") -> None:
    """Let each of the three nodes report that it leads two slots with three members."""
    for node in admin.nodes:
        report = QuorumsStatus(
            *(node.name, 1, 2, 6, [config("100 101 102", 2)], 0, [], []), full=node.name == full
        )
        node.operator_.quorums = partial(copy, report)  # type: ignore[method-assign]


async def test_a_node_with_a_full_disk_counts_as_down() -> None:
    """If another node stopped as well, no slot could take writes."""
    with FakeAdmin() as admin:
        report_quorums(admin, full="n3")
        report = await ask_report(admin.url, 5)
        found = await quorums.survey(report, 5)
    assert [found.lost_without({node}) for node in (100, 101, 102)] == [6, 6, 0]
    assert [node.stops_slots for node in report.nodes] == [6, 6, 0], "everybody says the same"


def test_with_a_cut_link_the_third_node_must_neither_stop_nor_leave(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quorums, "RECONNECT_WAIT_S", 0)
    with FakeAdmin() as admin:
        report_quorums(admin)
        admin.nodes[0].unlinked = lambda: ["n3"]  # type: ignore[method-assign]
        shown = command_here("can-stop", "n2", url=admin.url)
        assert shown.returncode == 1
        assert "could not be used. n1 and n3 cannot reach each other" in shown.stdout
        refused = command_here("leave", "n2", url=admin.url)
        assert refused.returncode == 2
        assert "n1 and n3 cannot reach each other, so the data of n2 cannot" in refused.stderr
        assert command_here("can-stop", "n3", url=admin.url).returncode == 0


def test_with_two_of_three_nodes_down_no_answer_lets_the_last_one_stop() -> None:
    """Regression: the page said "yes", the list "0 slots lost", and `can-stop n1` no."""
    with FakeAdmin() as admin:
        report_quorums(admin)
        admin.unled = set(range(16))
        admin.kill(1)
        admin.kill(2)
        why = "2 of 3 nodes are down: n2 and n3"
        one = command_here("can-stop", "n1", url=admin.url)
        assert one.stdout.startswith(f"no: {why}"), one.stdout
        listed = command_here("can-stop", url=admin.url)
        assert f"no node may stop now: {why}" in listed.stderr
        assert " 0\n" not in listed.stdout
        page = json.loads(command_here("status", "-o", "json", url=admin.url).stdout)
        assert page["nodes"][0]["must_stay"].startswith(why)
        assert why in command_here("doctor", url=admin.url).stdout


def test_a_copy_that_is_behind_cannot_take_the_place_of_another() -> None:
    found = census(replace(config("1 2 3", 7), behind=[3]), config("1 2 3", 5))
    assert [found.lost_without({node}) for node in (1, 2, 3, 4)] == [7, 7, 0, 0]


def test_the_list_is_not_made_without_a_node_that_may_be_running() -> None:
    with FakeAdmin() as admin:
        report_quorums(admin)
        admin.stop_http(2)
        admin.killed.add(2)  # no node gets its report, and none takes it for dead
        listed = command_here("can-stop", url=admin.url)
    assert listed.returncode == 3
    assert "no answer over HTTP from n3" in listed.stderr


def test_one_http_port_is_enough_to_list_the_nodes() -> None:
    with FakeAdmin() as admin:
        report_quorums(admin, full="n3")
        admin.stop_http(1)
        admin.stop_http(2)
        listed = command_here("can-stop", "-o", "json", url=admin.url)
        pairs = command_here("can-stop", "--pairs", url=admin.url)
    assert listed.returncode == 0, listed.stderr
    rows = [(row["loss"], row["slots_lost"]) for row in json.loads(listed.stdout)]
    assert rows == [("n1", 6), ("n2", 6), ("n3", 0)]
    assert "zones are left out: no answer over HTTP from n2 and n3" in listed.stderr
    assert pairs.returncode == 3
