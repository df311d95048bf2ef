"""What a client does when its retry budget is low."""

from __future__ import annotations

from math import inf

import pytest

from kvstore.client import flows, many
from kvstore.client.core import ClientCore
from kvstore.client.exchange import Broken, TimedOut
from kvstore.client.retry import CREDITS_MAX, CREDITS_PER_SECOND
from kvstore.cluster.operations import NODE_OVERLOADED, Code, Deleted, Done, Failed
from kvstore.errors import KVError, OutcomeUnknown, Overloaded
from kvstore.node.routing.parked_operations import NO_PRIMARY
from tests.simulation import planted_retries
from tests.support.client_bench import NEWER, NODES, REFUSED, Bench, table

QUEUE_FULL = Failed(Code.OVERLOADED, NODE_OVERLOADED, 50)
DISK_FULL = Failed(Code.OVERLOADED, "the disk of this node has no room for it", 200)
NEVER = -1e9


def bench_with(budget, nodes=3):
    bench = Bench()
    bench.core._budget.credits = budget
    bench.core.table.addresses = NODES[:nodes]
    return bench


def long_put(bench, *script):
    bench.run(flows.put(bench.core, bench.time + 60, "k", 1), *script)


def error_of_put(bench, *script):
    """Return the type of the error. Further attempts would get the last reply again."""
    with pytest.raises(KVError) as caught:
        bench.put(*script, *[script[-1]] * 100)
    return caught.type


def attempt_ms(bench):
    bench.put(Done(NEWER))
    return bench.requests()[-1].timeout_ms


@pytest.mark.parametrize("refusal", [QUEUE_FULL, NO_PRIMARY])
def test_a_refused_write_waits_for_a_credit_and_returns_it(refusal, caplog):
    bench = bench_with(-40)
    long_put(bench, refusal, Done(NEWER))
    assert bench.pauses == pytest.approx([0.05, 1, 2, 4])
    earned = CREDITS_PER_SECOND * sum(bench.pauses) + 0.1
    assert bench.core._budget.credits == pytest.approx(earned - 40)
    assert refusal.detail in caplog.text


def test_the_wait_sends_nothing_and_ends_two_seconds_before_the_deadline():
    bench = bench_with(NEVER)
    assert error_of_put(bench, QUEUE_FULL) is Overloaded
    assert len(bench.sent) == 1
    assert sum(bench.pauses) == pytest.approx(3)


def test_a_call_with_a_short_timeout_does_not_wait():
    bench = bench_with(0)
    with pytest.raises(Overloaded):
        bench.run(flows.put(bench.core, bench.time + 2, "k", 1), QUEUE_FULL)
    assert bench.pauses == []


def test_an_outcome_stays_unknown_if_no_credit_comes():
    assert error_of_put(bench_with(NEVER), Broken("reset"), QUEUE_FULL) is OutcomeUnknown


def test_a_full_disk_does_not_wait():
    bench = bench_with(0)
    assert error_of_put(bench, DISK_FULL) is Overloaded
    assert bench.pauses == []


@pytest.mark.parametrize("refusal", [QUEUE_FULL, NO_PRIMARY])
def test_the_client_of_the_http_port_does_not_wait(refusal):
    bench = Bench()
    bench.core = ClientCore(NODES, retries_overload=False, now=lambda: bench.time)
    bench.core.table.load(table(), bench.time)
    assert error_of_put(bench, refusal) is Overloaded
    assert bench.pauses == []


def test_a_refused_request_costs_one_credit_for_all_its_keys():
    bench = Bench()
    keys = [f"{{tag}}{number}" for number in range(500)]
    delete = many.delete_many(bench.core, bench.time + 1, keys)
    assert bench.run(delete, [QUEUE_FULL] * 500, [Deleted(version=NEWER, existed=True)] * 500)


def test_the_only_node_gets_the_whole_time_below_half_of_the_budget():
    assert attempt_ms(bench_with(100, nodes=1)) == 500
    assert attempt_ms(bench_with(99, nodes=1)) == 4_750


@pytest.mark.parametrize(("nodes", "expected_ms"), [(1, 4_750), (3, 500)])
def test_a_timeout_makes_attempts_long_for_a_while_only_at_a_single_node(nodes, expected_ms):
    bench = Bench()
    bench.put(TimedOut("silent"), Done(NEWER))
    bench.core.table.addresses = NODES[:nodes]
    bench.core._budget.credits = CREDITS_MAX
    assert attempt_ms(bench) == expected_ms
    bench.time += 10
    assert attempt_ms(bench) == 500


def test_one_credit_keeps_attempts_short_if_there_are_other_nodes():
    assert attempt_ms(bench_with(1)) == 500
    assert attempt_ms(bench_with(0)) == 4_750


def test_an_idle_client_returns_to_short_attempts():
    bench = bench_with(0)
    bench.time += 10
    assert attempt_ms(bench) == 500


def test_a_waiting_request_leaves_credits_for_short_attempts():
    bench = bench_with(-9)
    long_put(bench, QUEUE_FULL, Done(NEWER))
    assert bench.requests()[-1].timeout_ms == 1_000


def test_only_long_attempts_have_probes_and_each_silence_doubles_their_time():
    bench = Bench()
    long_put(bench, *[REFUSED] * 4, *[TimedOut("silent", after_probe=True)] * 2, Done(NEWER))
    patience = [send.patience_s for send in bench.sent]
    assert patience == pytest.approx([inf, inf, inf, inf, 2, 4, 8], abs=0.01)


@pytest.mark.parametrize(
    ("plant", "test"),
    [
        ("full_disk_waits", test_a_full_disk_does_not_wait),
        (
            "short_attempts_until_empty",
            test_the_only_node_gets_the_whole_time_below_half_of_the_budget,
        ),
        ("idle_client_keeps_long_attempts", test_an_idle_client_returns_to_short_attempts),
        ("waiting_takes_the_last_credit", test_a_waiting_request_leaves_credits_for_short_attempts),
        (
            "sent_without_credit",
            test_the_wait_sends_nothing_and_ends_two_seconds_before_the_deadline,
        ),
        ("refusal_clears_ambiguous", test_an_outcome_stays_unknown_if_no_credit_comes),
    ],
)
def test_a_planted_bug_is_found(monkeypatch, plant, test):
    getattr(planted_retries, plant)(monkeypatch)
    with pytest.raises(AssertionError):
        test()
