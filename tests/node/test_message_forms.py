"""Nodes and clients understand both forms of each message in `cluster.old_forms`."""

from array import array
from time import time

import msgspec
import pytest
from msgspec.structs import replace

from kvstore.client.reasons import Reason, is_unserved, reason_of
from kvstore.cluster import old_forms
from kvstore.cluster.operations import (
    ABSENT,
    ANSWER_FULL,
    BACKLOG,
    BACKLOG_TIMEOUT,
    KEEP_TTL_MS,
    LARGE_BATCH,
    NOT_A_MEMBER,
    PRESENT,
    QUEUE_FULL,
    READ_IN_PART,
    Atomic,
    Code,
    Conflict,
    Done,
    Failed,
    Get,
    Incr,
    Put,
    Scan,
    Touch,
    Validation,
)
from kvstore.cluster.records import decode_record
from kvstore.cluster.transactions import failures
from kvstore.node.ports.checks import check_operations
from kvstore.node.roster import NO_MEMBER
from kvstore.node.routing.admission import Admission
from kvstore.node.routing.pending_request import NO_ROOM, PARTLY_READ
from kvstore.security.access import Access, refusal
from tests.support.cluster_harness import SLOT_COUNT, running_cluster
from tests.support.transaction_nodes import batch, call, key_in, values

ONE = msgspec.Raw(b"\x01")
HOUR_MS = 3_600_000

both_forms = pytest.mark.parametrize("is_plain", [False, True], ids=["old", "plain"])


@pytest.fixture
async def node(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        yield cluster.sites[0].node


async def hours_left(node, key):
    record = decode_record((await call(node, Get(key))).record)
    return round((record.expires_at_ms - 1_000 * time()) / HOUR_MS)


@both_forms
async def test_times_to_live(node, is_plain):
    touch = Touch if is_plain else old_forms.touch_if
    incr = Incr if is_plain else old_forms.incr_with_ttl
    assert (await call(node, incr(b"k", -7, HOUR_MS))).value == -7
    assert await hours_left(node, b"k") == 1

    assert type(await call(node, touch(b"k", 2 * HOUR_MS, bytes(20)))) is Conflict
    assert type(await call(node, touch(b"k", 2 * HOUR_MS, PRESENT))) is Done
    assert await hours_left(node, b"k") == 2

    at_ms = round(1_000 * time()) + 3 * HOUR_MS
    put = Put(b"k", ONE, expires_at_ms=at_ms) if is_plain else Put(b"k", ONE, ttl_ms=-at_ms)
    assert type(await call(node, put)) is Done
    assert await hours_left(node, b"k") == 3


@both_forms
async def test_ranges_and_merges(node, is_plain):
    keys = sorted(key_in(slot) for slot in range(4))
    for key in keys:
        await call(node, Put(key, ONE))
    slots = array("H", range(4)).tobytes()
    scan = Scan(0, b"", b"", 3, values=False, slots=slots)
    if is_plain:
        ascending = replace(scan, merges=True)
        descending = replace(ascending, reverse=True)
    else:
        ascending = old_forms.scan_within(scan, b"\0", b"", reverse=False)
        descending = old_forms.scan_within(scan, b"", b"", reverse=True)
    assert (await call(node, ascending)).keys == keys[:3]
    assert (await call(node, descending)).keys == keys[:0:-1]
    assert (await call(node, replace(descending, slots=b""))).keys == [key_in(0)]


@both_forms
async def test_a_batch_with_a_range(node, is_plain):
    read, written = key_in(1), key_in(0)
    page = await call(node, Scan(1, b"", b"", 10, values=False, positions=True))
    ranges = (Validation({1: page.positions}, prefix=read),)
    op = Atomic([Put(written, ONE)])
    op = replace(op, ranges=ranges) if is_plain else old_forms.with_ranges(op, ranges)
    assert refusal(Access("reader", read=(b"",)), op).code is Code.FORBIDDEN
    assert type(await call(node, op)) is Done
    assert await values(node, [written]) == [1]

    await call(node, Put(read, ONE))
    assert old_forms.plain_conflict(await call(node, op)) == Conflict(b"", changed_range=0)


@both_forms
@pytest.mark.virtual_time
async def test_increments_in_a_batch_across_nodes(tmp_path, is_plain):
    keys = [key_in(slot) for slot in range(SLOT_COUNT)]
    writes = [Incr(key, 2) if is_plain else old_forms.incr_as_put(Incr(key, 2)) for key in keys]
    op = Atomic(writes, across_slots=True)
    assert refusal(Access("writer", write=(b"",)), op).code is Code.FORBIDDEN
    async with running_cluster(tmp_path, "", "") as cluster:
        first, second = (site.node for site in cluster.sites)
        for node in first, second:
            assert type(await call(node, op)) is Done
        await call(first, batch(keys[-1:], "text").writes[0])
        assert (await call(first, op)).key == keys[-1]
        assert await values(first, keys[:-1]) == [4] * (SLOT_COUNT - 1)


@pytest.mark.parametrize(
    "op",
    [
        Put(b"k", ONE, expires_at_ms=-1),
        Put(b"k", ONE, expires_at_ms=2**62),
        Put(b"k", ONE, ttl_ms=KEEP_TTL_MS, expires_at_ms=1),
        Put(b"k", ONE, expect=old_forms.ADDABLE, expires_at_ms=1),
        Touch(b"k", -1),
        Atomic([Incr(b"k", 2**63)]),
        Atomic([], ranges=(Validation({0: bytes(20)}),)),
    ],
)
def test_an_invalid_plain_form_is_refused(op):
    (failed,) = check_operations([op], SLOT_COUNT).values()
    assert failed.code is Code.BAD_REQUEST


@pytest.mark.parametrize(
    "conflict",
    [Conflict(ABSENT), Conflict(b"ranges".ljust(20)), Conflict(b"", changed_range=3)],
)
def test_a_plain_conflict_stays_as_it_is(conflict):
    assert old_forms.plain_conflict(conflict) == conflict


@pytest.mark.parametrize(
    ("sent", "reason"),
    [
        (NO_MEMBER, NOT_A_MEMBER),
        (NO_ROOM, ANSWER_FULL),
        (PARTLY_READ, READ_IN_PART),
        (failures.BUSY_WITH_LARGE, LARGE_BATCH),
        (failures.BACKLOG_FULL, BACKLOG),
        (
            replace(
                failures.IN_BACKLOG, detail=f"{failures.IN_BACKLOG.detail}; nothing was written"
            ),
            BACKLOG_TIMEOUT,
        ),
        (Failed(Code.OVERLOADED, "this node is overloaded: it lacks CPU time"), QUEUE_FULL),
    ],
)
def test_a_reason_replaces_the_text(sent, reason):
    plain = replace(sent, detail="other words", reason=reason)
    assert old_forms.reason_in(sent) == old_forms.reason_in(plain) == reason
    assert reason_of(sent) is reason_of(plain)
    if reason != LARGE_BATCH:  # no client sees it
        assert is_unserved(sent) == is_unserved(plain)


def test_the_refusal_of_a_queue_has_both_forms():
    admission = Admission(lambda: 0)
    admission.wait_ms = 1_234
    sent = admission._new_overload_error()
    assert "to wait 1,234 ms" in sent.detail  # the asyncio client of 0.13 reads this number
    for form in Failed(sent.code, sent.detail), replace(sent, detail="other words"):
        assert reason_of(form) is Reason.NODE_QUEUE
