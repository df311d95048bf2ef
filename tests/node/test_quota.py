"""The rules of a node's quota, as tables."""

from math import inf

import pytest

from kvstore.cluster.operations import Delete, Get
from kvstore.node.ports.quota import DEBT_ROUNDS_MAX, Quota
from kvstore.node.routing.bulk_traffic import SLICE_OPERATIONS
from kvstore.wire.protocol import Request, RouteQuery


def request(operations=1, *, writes=True, retry=False, system=False):
    return Request(
        id=1,
        client=1,
        number=1,
        retry=retry,
        timeout_ms=500,
        hops=0,
        ops=[Delete(b"k") if writes else Get(b"k")] * operations,
        seen=[b""] * operations if writes else [],
        system=system,
    )


class Rounds:
    def __init__(self, operations=inf):
        self.quota = Quota()
        self.quota.operations = operations
        self.now = 0.0
        self.quota.begin_round(self.now)

    def admitted(self, frames, connection=0):
        admitted, refused = self.quota.split(connection, frames, self.now)
        assert len(admitted) + len(refused) == len(frames)
        return len(admitted)

    def work(self, *steps_s):
        for step_s in steps_s:
            self.now += step_s
            self.admitted([])

    def end(self, *steps_s):
        self.work(*steps_s)
        self.quota.end_round(self.now)
        self.quota.begin_round(self.now)


@pytest.mark.parametrize(
    ("before", "steps_s", "after"),
    [
        (inf, [0.05], inf),
        (inf, [5], inf),  # one pause
        (inf, [0.15, 0.15], 50),
        (1_000, [0.3], 50),
        (40, [0.3], 20),
        (40, [0.15], 40),
        (40, [0.05], 50),
        (3, [0.45], 2),
        (1e6, [0.05], inf),
    ],
)
def test_the_quota_after_a_round_with_100_requests(before, steps_s, after):
    rounds = Rounds(before)
    rounds.admitted([request()] * 100)
    rounds.end(*steps_s)
    assert rounds.quota.operations == pytest.approx(after)


@pytest.mark.parametrize(
    ("frame", "busy_s", "admitted"),
    [
        (request(), 0, 10),
        (request(writes=False), 0, 10),
        (request(retry=True), 0, 20),
        (request(4), 0, 3),
        (request(1_000), 0, 1),
        (request(), 0.2, 2),
        (request(system=True), 2, 100),
        (RouteQuery(1), 2, 100),
    ],
)
def test_how_many_of_100_frames_a_quota_of_10_admits(frame, busy_s, admitted):
    rounds = Rounds(10)
    rounds.work(*[0.05] * round(busy_s / 0.05))
    assert rounds.admitted([frame] * 100) == admitted
    assert rounds.quota.refusals_total == 100 - admitted
    assert (rounds.quota.refused_at == rounds.now) == (admitted < 100)


@pytest.mark.parametrize(("operations", "refusals"), [(35, 2), (10_000, DEBT_ROUNDS_MAX)])
def test_a_large_batch_delays_further_large_ones_but_no_smaller_request(operations, refusals):
    rounds = Rounds(10)
    rounds.admitted([request(operations)])
    refused = 0
    rounds.end(0.15)
    while not rounds.admitted([request(20)]):
        assert rounds.admitted([request(), request(2)]) == 2
        refused += 1
        rounds.end(0.15)
    assert refused == pytest.approx(refusals, rel=0.1)


@pytest.mark.parametrize(
    ("exempt", "connections", "admitted"),
    [([1] * 60, 1, 60), ([1] * 60, 4, 15), ([30, 30], 1, 60), ([10_000], 8, SLICE_OPERATIONS / 8)],
)
@pytest.mark.parametrize("busy_steps", [0, 4])
def test_clients_with_a_quota_share_as_much_as_the_exempt_callers_send(
    exempt, connections, admitted, busy_steps
):
    rounds = Rounds(10)
    for operations in exempt:
        rounds.quota.note_exempt(operations)
    for connection in range(connections):
        rounds.admitted([request()], connection)
    rounds.end(0.3)
    rounds.work(*[0.05] * busy_steps)
    assert rounds.admitted([request()] * 100) == admitted


@pytest.mark.parametrize(
    ("operations", "admitted"), [(16, 5), (100, 50), (10_000, SLICE_OPERATIONS / 2)]
)
def test_small_requests_share_as_much_as_large_batches_have_got(operations, admitted):
    rounds = Rounds(10)
    rounds.admitted([request(operations)], connection=1)
    rounds.admitted([request()])
    rounds.end(0.3)
    assert rounds.admitted([request()] * 1_000) == admitted
    assert rounds.admitted([request(20)] * 10) == 1


def test_exempt_callers_and_large_batches_that_have_stopped_are_forgotten():
    rounds = Rounds(10)
    rounds.quota.note_exempt(60)
    rounds.admitted([request(60)])
    for _ in range(30):
        rounds.admitted([request()] * 100)
        rounds.end(0.3)
    assert rounds.admitted([request()] * 100) == 2


def test_postponed_requests_count_only_once():
    rounds = Rounds(10)
    rounds.admitted([request()] * 10)
    rounds.quota.refund(0, [request()] * 6)
    assert rounds.admitted([request()] * 10) == 6
