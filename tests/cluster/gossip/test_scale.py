"""The cost and the speed of gossip by cluster size."""

from math import log2

import pytest

from kvstore.cluster.gossip.broadcasts import Broadcasts
from kvstore.cluster.gossip.members import MemberState, MemberUpdate
from kvstore.cluster.gossip.probe_order import ProbeOrder
from tests.support.gossip_bench import Bench, StormyBench, Weather

ALIVE, SUSPECT, DEAD, STOPPED = MemberState


class ZeroRandom:
    """A generator that always returns 0."""

    def randrange(self, stop: int, /) -> int:
        assert stop > 0
        return 0


@pytest.mark.long
def test_messages_and_bytes_of_a_node_do_not_grow_with_the_cluster() -> None:
    costs = [Bench(count).cost(1_500) for count in (20, 80, 240)]
    for figures in zip(*costs, strict=True):
        assert max(figures) <= 1.2 * min(figures)


@pytest.mark.long
def test_a_death_reaches_all_nodes_in_logarithmic_time() -> None:
    for count in (30, 100):
        bench = Bench(count)
        for _ in range(2):
            _, judged, known = bench.death()
            assert judged < known < 4 * log2(count), count
            assert known - judged < log2(count), "from the first verdict on"


@pytest.mark.long
def test_slow_nodes_and_lost_messages_cause_no_false_deaths() -> None:
    bench = StormyBench(100, Weather(loss=0.05, slow=0.02))
    bench.pass_time(5_000)
    suspicions, slow_deaths, deaths = bench.verdicts()
    assert suspicions > 0
    assert slow_deaths == deaths == 0


def test_each_member_is_probed_once_a_round_while_others_join_and_leave() -> None:
    order = ProbeOrder(ZeroRandom())
    order.add(range(6))
    first = [order.next(), order.next(), order.next()]
    order.remove(first[0])
    order.add([9])
    rest = [order.next() for _ in range(4)]
    order.check()
    assert sorted([*first, *rest]) == [0, 1, 2, 3, 4, 5, 9]
    order.remove(next(node for node in range(6) if node not in first))
    assert len({order.next() for _ in range(5)}) == 5


def take_updates(
    broadcasts: Broadcasts, count: int, sends_max: int = 4
) -> list[tuple[int, MemberState]]:
    return [(news.node, news.state) for news in broadcasts.select(count, sends_max=sends_max)]


def test_the_least_often_sent_update_goes_first_then_the_newest() -> None:
    broadcasts = Broadcasts()
    for node in (1, 2, 3):
        broadcasts.put(MemberUpdate(node, 1, ALIVE))
    assert take_updates(broadcasts, 2) == [(3, ALIVE), (2, ALIVE)]
    assert take_updates(broadcasts, 2) == [(1, ALIVE), (3, ALIVE)]
    broadcasts.put(MemberUpdate(2, 1, DEAD))
    assert take_updates(broadcasts, 1) == [(2, DEAD)]
    while take_updates(broadcasts, 3):
        pass
    assert len(broadcasts) == 0


def test_accusations_wait_for_more_important_updates() -> None:
    broadcasts = Broadcasts()
    broadcasts.put(MemberUpdate(1, 1, SUSPECT, 9), sends=2)
    broadcasts.put(MemberUpdate(2, 1, ALIVE))
    assert [take_updates(broadcasts, 1) for _ in range(3)] == [
        [(2, ALIVE)],
        [(2, ALIVE)],
        [(2, ALIVE)],
    ]
    assert take_updates(broadcasts, 1) == [(1, SUSPECT)]


def test_a_confirmation_does_not_restart_an_accusation() -> None:
    broadcasts = Broadcasts()
    broadcasts.put(MemberUpdate(1, 1, SUSPECT, 9))
    assert take_updates(broadcasts, 1) == [(1, SUSPECT)]
    broadcasts.put_detail(MemberUpdate(1, 1, SUSPECT, 8), sends=2)
    assert len([*iter(lambda: take_updates(broadcasts, 1), [])]) == 3
    broadcasts.put_detail(MemberUpdate(1, 1, SUSPECT, 7), sends=2)
    assert len([*iter(lambda: take_updates(broadcasts, 1), [])]) == 2
