"""Concurrent calls of a new client wait for one fetch of the routing table."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import kvstore
from kvstore.client.core import ClientCore
from kvstore.client.exchange import Exchange, NotSent, Pause
from kvstore.client.routing import AVOID_SILENT_S_MIN
from kvstore.client.transport.silence import fallback_delay_s
from kvstore.errors import Unavailable
from tests.simulation.runtime.calm_cluster import CalmCluster
from tests.support.client_bench import table
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S


class Flag:
    is_set = False

    def set(self):
        self.is_set = True


@pytest.fixture
def core():
    core = ClientCore(["a:1"], now=lambda: 0.0)
    core.new_signal = Flag
    return core


def test_a_second_call_sleeps_until_the_table_has_arrived(core):
    first, second = core.ready(5), core.ready(3)
    query = next(first)
    pause = next(second)
    assert pause.seconds == 3
    assert not pause.until.is_set
    with pytest.raises(StopIteration):
        first.send([table(query.sends[0].frame.id)])
    assert pause.until.is_set
    assert next(second, "has ended") == "has ended"


def test_waiting_calls_sleep_through_retries_and_fail_with_their_reason():
    now = [0.0]
    core = ClientCore(["a:1"], now=lambda: now[0])
    core.new_signal = Flag
    first, second = core.ready(5), core.ready(3)
    next(first)
    pause = next(second)
    assert isinstance(first.send([NotSent("a:1: connection refused")]), Pause)
    assert not pause.until.is_set
    now[0] = 3
    with pytest.raises(Unavailable, match="connection refused"):
        next(second)


def test_a_new_call_does_not_wait_for_another_call_s_pause(core):
    first = core.ready(5)
    next(first)
    assert isinstance(first.send([NotSent("a:1: connection refused")]), Pause)
    assert isinstance(next(core.ready(0.1)), Exchange)


def test_threads_wait_without_a_lock_which_would_block_other_greenlets():
    core = ClientCore(["a:1"], now=lambda: 0.0)
    first, second = core.ready(5), core.ready(5)
    next(first)
    pause = next(second)
    assert pause.until is None
    assert pause.seconds < 0.01


def is_denied(flow):
    with pytest.raises(Unavailable):
        flow.send([NotSent("a:1: another cluster", permanent=True)])


def is_cancelled(flow):
    flow.close()


@pytest.mark.parametrize("end", [is_denied, is_cancelled])
def test_a_waiting_call_fetches_the_table_itself_if_the_first_one_gets_none(core, end):
    first, second = core.ready(5), core.ready(5)
    next(first)
    pause = next(second)
    end(first)
    assert pause.until.is_set
    assert isinstance(next(second), Exchange)


def test_tasks_and_watches_are_woken_by_the_table():
    cluster = CalmCluster(4, nodes=1)
    db = cluster.caller.client

    async def watch():
        async with db.watch("other:"):
            pass

    async def begin_together():
        await asyncio.gather(db.put("a", 1), db.put("b", 1), watch())

    begun = cluster.universe.now
    cluster.call(begin_together())
    assert cluster.universe.now - begun < 0.1


def test_threads_are_woken_by_the_table():
    with FakeCluster(1) as fake, kvstore.connect(fake.url, timeout=10 * WAIT_S) as db:
        with ThreadPoolExecutor(8) as threads:
            assert len([*threads.map(db.incr, "abcdefgh", timeout=WAIT_S)]) == 8
        assert fake.route_queries == 1


def test_a_seed_that_connects_faster_is_asked_next_and_the_slow_one_counts_as_silent():
    core = ClientCore(["a:1", "b:1", "c:1"], now=lambda: 0.0)
    flow = core.ready(5)
    (slow,) = next(flow).sends
    faster = slow.fallbacks[-1]
    (second,) = flow.send([NotSent.slow_to_connect(slow.address, faster)]).sends
    assert second.address == faster
    assert core.table.avoided[slow.address].until >= AVOID_SILENT_S_MIN


@pytest.mark.parametrize(("left_s", "delay_s"), [(5, 0.25), (0.2, 0.04)])
def test_a_short_timeout_leaves_time_for_the_other_seeds(left_s, delay_s):
    assert fallback_delay_s(left_s) == pytest.approx(delay_s)
