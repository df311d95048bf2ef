"""How many requests a node accepts at once, on a simulated clock."""

import msgspec
import pytest

from kvstore.client.core import Unsettled
from kvstore.client.outcomes import error_of
from kvstore.cluster.operations import Atomic, Code, Get, Operation, Put
from kvstore.node.routing.admission import (
    BAD_INTERVALS_MAX,
    BYTES_MAX,
    INTERVAL_MS,
    OPERATIONS_MAX,
    REQUESTS_DEFAULT,
    REQUESTS_MIN,
    RETRY_MS_MAX,
    RETRY_MS_MIN,
    SMALL_OPERATIONS,
    TARGET_MS,
    Admission,
    payload_bytes,
)
from kvstore.node.routing.parked_operations import NO_PRIMARY
from kvstore.wire.protocol import Request

RAW = msgspec.Raw(msgspec.msgpack.encode("value"))


def request(*ops: Operation, timeout_ms: int = 5_000, system: bool = False) -> Request:
    return Request(1, 1, 1, False, timeout_ms, 0, list(ops) or [Get(b"k")], [], [], system)


class Site:
    """An admission with a simulated clock."""

    def __init__(self) -> None:
        self.ms = 1_000
        self.explained_wait_ms = 0
        self.admission = Admission(
            lambda: self.ms, explained_wait_ms=lambda: self.explained_wait_ms
        )

    def arrive(self, *ops: Operation, timeout_ms: int = 5_000) -> bool:
        asked = request(*ops, timeout_ms=timeout_ms)
        if self.admission.refusal(asked) is not None:
            return False
        self.admission.begin(len(asked.ops), payload_bytes(asked.ops))
        return True

    def leave(self, waited_ms: int, *, served: bool = True) -> None:
        self.admission.end(1, 0, waited_ms, served=served)

    def interval(self, waits_ms: list[int], *, offered: int | None = None) -> int:
        """Let this many requests arrive and leave after these waits; return how many were
        admitted."""
        let_in = sum(self.arrive() for _ in range(offered or len(waits_ms)))
        for waited_ms in waits_ms:
            self.leave(waited_ms)
        self.ms += INTERVAL_MS
        return let_in

    def saturate(self, intervals: int, waits_ms: list[int]) -> None:
        """Keep the node at its limit for some intervals."""
        for _ in range(intervals):
            while self.arrive():
                pass
            for waited_ms in waits_ms:
                self.leave(waited_ms)
            self.ms += INTERVAL_MS


@pytest.fixture
def site() -> Site:
    return Site()


def test_a_refusal_reports_the_requests_that_are_in_flight_now(site: Site) -> None:
    """Regression: the first refusals reported the state of the node's start: "0 requests with 0
    operations"."""
    while site.arrive():
        pass
    refusal = site.admission.refusal(request())
    assert refusal is not None
    assert f"{REQUESTS_DEFAULT:,} requests with {REQUESTS_DEFAULT:,} operations" in refusal.detail


def test_requests_are_limited_until_others_end(site: Site) -> None:
    assert sum(site.arrive() for _ in range(REQUESTS_DEFAULT + 100)) == REQUESTS_DEFAULT
    site.leave(1)
    assert site.arrive()
    assert not site.arrive()


def test_operations_and_bytes_are_bounded(site: Site) -> None:
    many = [Get(b"k")] * (SMALL_OPERATIONS + 1)
    assert site.arrive(*[Get(b"k")] * (OPERATIONS_MAX - 1))
    assert not site.arrive(*many)
    assert site.arrive(), "a small request does not wait for a client with large ones"
    site.admission.end(OPERATIONS_MAX - 1, 0, 1, served=True)
    big = Put(b"k", msgspec.Raw(msgspec.msgpack.encode(b"x" * (BYTES_MAX // 4))))
    assert [site.arrive(big) for _ in range(6)] == [True] * 4 + [False] * 2
    assert site.arrive(Put(b"k", msgspec.Raw(b"\x01")))


def test_a_node_at_rest_takes_any_request(site: Site) -> None:
    site.admission.limit = REQUESTS_MIN
    site.admission.wait_ms = 3_000
    assert site.arrive(*[Get(b"k")] * (OPERATIONS_MAX + 1), timeout_ms=1)
    assert not site.arrive(*[Get(b"k")] * (SMALL_OPERATIONS + 1))


def test_a_lasting_queue_lowers_the_limit_and_its_end_restores_it(site: Site) -> None:
    site.saturate(1 + BAD_INTERVALS_MAX, [3 * TARGET_MS] * 50)
    assert site.admission.limit < REQUESTS_DEFAULT
    site.saturate(30, [3 * TARGET_MS] * 50)
    assert site.admission.limit == REQUESTS_MIN
    for _ in range(60):
        site.interval([TARGET_MS // 4])
    assert site.admission.limit >= REQUESTS_DEFAULT


def test_a_short_burst_does_not_lower_the_limit(site: Site) -> None:
    for _ in range(50):
        site.interval([1, *[4 * TARGET_MS] * 99])
    assert site.admission.limit >= REQUESTS_DEFAULT


def test_a_takeover_does_not_lower_the_limit(site: Site) -> None:
    """All requests that waited for the slot end late at the same time."""
    site.interval([2] * 50)
    site.ms += 900
    site.interval([900] * 500)
    assert site.interval([2] * 500) == 500
    assert site.admission.limit >= REQUESTS_DEFAULT


def test_failed_and_forwarded_requests_do_not_lower_the_limit(site: Site) -> None:
    for _ in range(20):
        assert site.arrive()
        site.leave(5_000, served=False)
        site.ms += INTERVAL_MS
    assert site.admission.limit >= REQUESTS_DEFAULT
    assert site.admission.wait_ms == 0


def test_a_request_with_less_time_than_the_wait_is_refused_at_once(site: Site) -> None:
    site.saturate(1, [2 * TARGET_MS] * 50)
    for _ in range(60):
        site.leave(2 * TARGET_MS)
    assert not site.arrive(timeout_ms=TARGET_MS)
    assert site.arrive(timeout_ms=3 * TARGET_MS)


def test_more_refusals_bring_a_longer_retry_delay(site: Site) -> None:
    delays_ms = []
    for refused in (10, 1_000, 1_000_000):
        site = Site()
        while site.arrive():
            pass
        site.admission._refused = refused
        for _ in range(100):
            site.leave(1)
        site.ms += INTERVAL_MS
        site.leave(1)
        while site.arrive():
            pass
        failed = site.admission.refusal(request())
        assert failed is not None
        assert failed.code is Code.OVERLOADED
        delays_ms.append(failed.retry_after_ms)
    assert RETRY_MS_MIN <= delays_ms[0] < delays_ms[1] < delays_ms[2] == RETRY_MS_MAX


def test_a_full_node_still_takes_requests_for_the_topology(site: Site) -> None:
    while site.arrive():
        pass
    assert site.admission.refusal(request(system=True)) is None


def test_payload_bytes_counts_puts_inside_and_outside_of_batches() -> None:
    batch = Atomic([Put(b"a", RAW), Put(b"b", RAW)])
    assert payload_bytes([Put(b"k", RAW), Get(b"k"), batch]) == 3 * len(RAW)


def test_a_node_does_not_say_whether_a_refused_call_wrote_nothing() -> None:
    """Only the client knows whether an earlier attempt may have been carried out."""
    site = Site()
    while site.arrive():
        pass
    refused = site.admission.refusal(request())
    for failed in (refused, NO_PRIMARY):
        assert failed is not None
        assert str(error_of(failed, "put of 'k'")).count("nothing") == 1
        unknown = error_of(Unsettled("1-1-", failed.detail), "put of 'k'")
        assert "nothing" not in str(unknown)


@pytest.mark.parametrize("first_limit", [REQUESTS_MIN, REQUESTS_DEFAULT, 2 * REQUESTS_DEFAULT])
@pytest.mark.parametrize(("wait_ms", "limit"), [(500, REQUESTS_DEFAULT), (501, REQUESTS_MIN)])
def test_only_a_wait_beyond_the_fsyncs_counts_as_queueing(site, first_limit, wait_ms, limit):
    site.explained_wait_ms = 400
    site.admission.limit = first_limit
    site.saturate(30, [wait_ms])
    assert site.admission.limit == limit
