"""Patterns match what Redis 7 matches, and none takes long."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from redis.exceptions import ResponseError

from kvstore.redis.protocol.patterns import matcher

NAMES = (b"a", b"b", b"ab", b"abc", b"a-c", b"a]", b"[a", b"2024-12-01", b"7", b"a\nb", b"")


@pytest.mark.parametrize(
    ("pattern", "matching"),
    [
        (b"*", set(NAMES)),
        (b"", {b""}),
        (b"a*", {b"a", b"ab", b"abc", b"a-c", b"a]", b"a\nb"}),
        (b"a?b", {b"a\nb"}),
        (b"*b*", {b"b", b"ab", b"abc", b"a\nb"}),
        (b"[2024-12-01]", set()),
        (b"[9-5]", {b"7"}),  # Redis takes a range in any order
        (b"[^a]", {b"b", b"7"}),
        (b"a[]", set()),
        (b"[a", {b"a"}),
        (rb"\[a", {b"[a"}),
        (rb"a[\]]", {b"a]"}),
        (b"a[b-]", {b"ab", b"a]"}),
    ],
)
def test_a_pattern(pattern, matching):
    assert {name for name in NAMES if matcher(pattern)(name)} == matching


def matches(pattern, name):
    """The rule of ``*`` and ``?`` as one writes it down first."""
    if not pattern:
        return not name
    if pattern[0] == "*":
        return any(matches(pattern[1:], name[at:]) for at in range(len(name) + 1))
    return bool(name) and pattern[0] in ("?", name[0]) and matches(pattern[1:], name[1:])


@given(st.text("ab*?", max_size=7), st.text("ab", max_size=7))
def test_stars_match_what_the_plain_rule_does(pattern, name):
    assert matcher(pattern.encode())(name.encode()) == matches(pattern, name)


def test_many_stars_take_no_longer():
    assert not matcher(b"a*" * 1_000 + b"b")(b"a" * 4_000)


@pytest.mark.virtual_time
async def test_any_pattern_can_be_subscribed(db):
    async with db.pubsub() as hearing:
        await hearing.psubscribe("[2024-12-01]", "*")
        for _ in range(2):
            assert (await hearing.get_message(timeout=60))["type"] == "psubscribe"
        await db.publish("news", "x")
        assert (await hearing.get_message(timeout=60))["pattern"] == b"*"
    with pytest.raises(ResponseError, match="the limit is 4,096"):
        await db.keys("a" * 5_000)
