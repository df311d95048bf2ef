"""Scans and validations give a token no new right, and malformed ones never reach the core."""

import pytest
from msgspec.structs import replace

from kvstore.cluster.old_forms import with_ranges
from kvstore.cluster.operations import ABSENT, Atomic, Check, Code, Put, Scan, Validation
from kvstore.cluster.records import VERSION_BYTES
from kvstore.cluster.replication.transaction_records import INTENTS
from kvstore.node.ports.checks import check_operation
from kvstore.security.access import Access, refusal

TOKEN = Access("app", read=(b"a:1", b"a:2"), write=(b"w:",))
SINCE = {0: bytes(VERSION_BYTES)}


def validating(condition):
    return Scan(0, b"a:1", b"", limit=0, values=False, validation=condition)


def committing(condition):
    return with_ranges(Atomic([Put(b"w:", b"\x01")]), [condition])


@pytest.mark.parametrize("prefix", [b"a:1", b"a:", b"", b"w:"])
def test_a_range_needs_read_access_to_its_whole_prefix(prefix):
    condition = Validation(SINCE, prefix=prefix)
    scan = Scan(0, prefix, b"", limit=1, values=True, positions=True)
    for op in (scan, validating(condition), committing(condition)):
        assert check_operation(op, 8) is None
        assert (refusal(TOKEN, op) is None) == (prefix == b"a:1")


def test_absent_keys_need_read_access_to_these_keys_only():
    assert refusal(TOKEN, validating(Validation(SINCE, [b"a:1", b"a:2"]))) is None
    assert refusal(TOKEN, validating(Validation(SINCE, [b"a:1", b"w:"], prefix=b"a:1")))


def test_a_write_cannot_take_the_place_of_the_mark():
    batch = committing(Validation(SINCE, prefix=b"a:1"))
    for writes in ([], batch.writes[1:], batch.writes[::-1]):
        assert check_operation(replace(batch, writes=writes), 8).code is Code.BAD_REQUEST
    smuggled = replace(batch, writes=[batch.writes[0], Put(b"other", b"\x01")])
    only_first = Access("writer", read=(b"",), write=(batch.writes[0].key,))
    assert refusal(only_first, batch) is None
    assert refusal(only_first, smuggled).code is Code.FORBIDDEN


@pytest.mark.parametrize(
    "condition",
    [
        Validation({}),
        Validation(SINCE | {8: SINCE[0]}),
        Validation(SINCE | {-1: SINCE[0]}),
        Validation({0: b"short"}),
        Validation(SINCE, [INTENTS]),
        Validation(SINCE, prefix=b"x" * 5_000),
    ],
)
def test_a_malformed_validation_is_refused(condition):
    assert check_operation(validating(condition), 8)
    assert check_operation(committing(condition), 8)


@pytest.mark.parametrize(("key", "is_allowed"), [(b"a:2", True), (b"a:3", False), (b"w:", False)])
def test_each_checked_key_needs_read_access(key, is_allowed):
    condition = Validation.of_checks({0: [Check(b"a:1", ABSENT), Check(key, ABSENT)]})
    for op in (validating(condition), committing(condition)):
        assert check_operation(op, 8) is None
        assert (refusal(TOKEN, op) is None) == is_allowed


@pytest.mark.parametrize(
    "checks",
    [
        {1: [Check(b"a", ABSENT)]},
        {0: []},
        {0: [Check(INTENTS, ABSENT)]},
        {0: [Check(b"%d" % number, ABSENT) for number in range(1_001)]},
    ],
    ids=["other slot", "empty", "hidden key", "too many"],
)
def test_malformed_checks_are_refused(checks):
    condition = Validation(SINCE, checks=checks)
    for op in (validating(condition), committing(condition)):
        assert check_operation(op, 8).code is Code.BAD_REQUEST
