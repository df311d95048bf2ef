from __future__ import annotations

import enum
from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any, NamedTuple

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX, VALUE_DEPTH_MAX, VALUE_ITEMS_MAX
from kvstore.cluster.records import pack_version
from kvstore.errors import BadRequest, CorruptValue, ValueTooLarge
from kvstore.values.codec import (
    check_key,
    check_keys,
    pack_value,
    pack_values,
    unpack_value,
    unpack_values,
    version_from_text,
    version_to_text,
)

WEST = timezone(timedelta(hours=-5))
SCALARS = (
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats(allow_nan=False)
    | st.text(max_size=20)
    | st.binary(max_size=20)
    | st.datetimes(timezones=st.just(UTC))
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(SCALARS, inner, max_size=5),
    max_leaves=20,
)


def types_of(value: Any) -> Any:
    if isinstance(value, list):
        return [types_of(child) for child in value]
    if isinstance(value, dict):
        return [(type(key), types_of(child)) for key, child in value.items()]
    return type(value)


def end_of(call: Callable[[], Any]) -> Any:
    """Return the result, or the text of the error."""
    try:
        return call()
    except BadRequest as error:
        return str(error)


@given(st.lists(st.text(max_size=3) | st.sampled_from([b"k", b"", b"\0p", "x" * 5_000, 7, None])))
def test_many_keys_are_checked_as_if_one_by_one(keys: list[Any]) -> None:
    one_by_one = end_of(lambda: [check_key(key) for key in keys])
    assert end_of(lambda: check_keys(keys)) == one_by_one


@given(st.lists(VALUES | st.sampled_from([{1}, b"x" * (VALUE_BYTES_MAX + 1), (1, 2)]), max_size=5))
def test_many_values_are_packed_as_if_one_by_one(values: list[Any]) -> None:
    nested: Any = []
    for _ in range(VALUE_DEPTH_MAX + 1):
        nested = [nested]
    for given_values in (values, [*values, nested]):
        one_by_one = end_of(lambda given=given_values: [pack_value(value) for value in given])
        assert end_of(lambda given=given_values: pack_values(given)) == one_by_one


@given(VALUES)
def test_values_come_back_equal_and_of_the_same_types(value: Any) -> None:
    back = unpack_value(pack_value(value))
    assert back == value
    assert types_of(back) == types_of(value)


@given(st.lists(VALUES, max_size=5))
@pytest.mark.long
def test_many_values_are_unpacked_as_if_one_by_one(values: list[Any]) -> None:
    packed = [pack_value(value) for value in values]
    back = unpack_values(packed)
    assert back == values
    assert types_of(back) == types_of(values)
    for bad in (b"", b"\xc1", b"\xa1\xff", b"\x92\x01", b"\x81\x90\x01"):
        with pytest.raises(CorruptValue):
            unpack_values([*packed, bad])


def test_a_datetime_comes_back_as_the_same_moment_in_utc() -> None:
    there = datetime(2024, 7, 1, 12, 0, 0, 123456, tzinfo=timezone(timedelta(hours=5, minutes=30)))
    back = unpack_value(pack_value(there))
    assert back == there
    assert back.tzinfo == UTC


class Colour(enum.IntEnum):
    RED = 1


class Name(str):
    __slots__ = ()


class Mood(enum.StrEnum):
    GOOD = "good"


class OldMood(str, enum.Enum):  # noqa: UP042 - as programs have it
    GOOD = "good"


class Shade(enum.Enum):
    DARK = 1


@dataclass
class Point:
    x: int


class Pair(NamedTuple):
    a: int
    b: str


class generic:  # noqa: N801
    """Like a scalar of numpy: no subclass of int, with the number in `item`."""

    def __init__(self, number: Any) -> None:
        self.number = number

    def item(self) -> Any:
        return self.number


class int64(generic):  # noqa: N801
    """Stands for `numpy.int64`."""


class datetime64(generic):  # noqa: N801
    """Stands for `numpy.datetime64` in nanoseconds, whose `item` is an int."""


class Moment(datetime):
    """Like `pandas.Timestamp`: a datetime that may have nanoseconds."""

    nanosecond = 0

    def __new__(cls, *args: int, nanosecond: int = 0, **more: Any) -> Moment:
        moment = super().__new__(cls, *args, **more)
        moment.nanosecond = nanosecond
        return moment


@pytest.mark.parametrize(
    ("value", "back"),
    [
        ((1, (2, [3, (4,)])), [1, [2, [3, [4]]]]),
        (Pair(1, "b"), [1, "b"]),
        (Colour.RED, 1),
        (Mood.GOOD, "good"),
        ({OldMood.GOOD: OldMood.GOOD}, {"good": "good"}),
        ([Name("n")], ["n"]),
        (OrderedDict(a=(1,)), {"a": [1]}),
        (Counter("aab"), {"a": 2, "b": 1}),
        ({int64(1): int64(2), "t": int64(True), "f": (int64(0.5),)}, {1: 2, "t": True, "f": [0.5]}),
        ([Moment(2024, 1, 1, 5, tzinfo=WEST)], [datetime(2024, 1, 1, 10, tzinfo=UTC)]),
    ],
)
def test_subclasses_are_stored_as_their_plain_type(value: Any, back: Any) -> None:
    found = unpack_value(pack_value(value))
    assert found == back
    assert types_of(found) == types_of(back)


@dataclass
class Visit:
    at: datetime


@pytest.mark.parametrize("text", ["2024-01-01T05:00:00", "2024-01-01T05:00:00.120000"])
def test_a_field_stores_a_naive_subclass_like_a_datetime(text: str) -> None:
    """Under freezegun, `datetime.now()` returns such a subclass."""
    expected = pack_value(Visit(datetime.fromisoformat(text)))
    assert pack_value(Visit(Moment.fromisoformat(text))) == expected


def test_a_field_does_not_drop_nanoseconds() -> None:
    with pytest.raises(BadRequest):
        pack_value(Visit(Moment(2024, 1, 1, nanosecond=1)))


@pytest.mark.parametrize(
    ("value", "words"),
    [
        ({1, 2}, "value is a set; use list(...)"),
        ({"a": [0, 0, 0, {1}]}, "value['a'][3] is a set"),
        ([1j], "value[0] is a complex"),
        (object(), "value is an object"),
        ({"at": date(2024, 1, 1)}, "value['at'] is a date"),
        ({"at": datetime(2024, 1, 1)}, "value['at'] is a datetime without time zone"),  # noqa: DTZ001
        ([datetime.max.replace(tzinfo=WEST)], "value[0] is a datetime outside the years 1 to 9999"),
        ([2**64], "value[0] is an int beyond 64 bits"),
        ([-(2**63) - 1], "value[0] is an int beyond 64 bits"),
        ({(1, 2): 3}, "the key (1, 2) of value is a tuple; use a text as key"),
        ((0, (Shade.DARK,)), "value[1][0] is a Shade; use its value"),
        ({"p": Point(1j)}, "value['p']['x'] is a complex"),
        (Decimal("1.5"), "value is a Decimal; use str(...)"),
        (Moment(2024, 1, 1, tzinfo=UTC, nanosecond=1), "has nanoseconds"),
        ([datetime64(5)], "value[0] is a datetime64; use"),
        ({"t": "\ud800"}, "value['t'] is a str with half a surrogate pair"),
    ],
)
def test_the_error_for_an_unsupported_type_names_its_place(value: Any, words: str) -> None:
    with pytest.raises(BadRequest) as caught:
        pack_value(value)
    assert words in str(caught.value)


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels - 1):
        value = [value]
    return value


def test_depth_is_limited() -> None:
    assert unpack_value(pack_value(nested(VALUE_DEPTH_MAX))) == nested(VALUE_DEPTH_MAX)
    for levels in (VALUE_DEPTH_MAX + 1, 400, 5_000):
        with pytest.raises(BadRequest, match="deeper than"):
            pack_value(nested(levels))


def test_a_value_that_holds_itself_is_refused() -> None:
    loop: list[Any] = [1]
    loop.append(loop)
    with pytest.raises(BadRequest, match="deeper than"):
        pack_value(loop)


def test_size_and_items_are_limited() -> None:
    room = VALUE_BYTES_MAX - 5
    assert len(pack_value(b"x" * room)) == VALUE_BYTES_MAX
    with pytest.raises(ValueTooLarge, match="1,048,582 bytes"):
        pack_value(b"x" * (room + 1))
    assert len(unpack_value(pack_value([0] * VALUE_ITEMS_MAX))) == VALUE_ITEMS_MAX
    with pytest.raises(BadRequest, match="items"):
        pack_value([0] * (VALUE_ITEMS_MAX + 1))


@pytest.mark.parametrize(
    "stored",
    [
        b"",
        b"\xc1",
        b"\xc0\xc0",
        b"\xa3ab",
        b"\xa2\xff\xff",
        b"\xdd\xff\xff\xff\xff",
        b"\xdf\xff\xff\xff\xff",
        b"\x91" * 5_000 + b"\xc0",
        b"\x81\x90\xc0",
        b"\xc7\x0c\xff" + b"\xff" * 12,
    ],
)
def test_broken_bytes_are_corrupt_values(stored: bytes) -> None:
    with pytest.raises(CorruptValue):
        unpack_value(stored)


@given(st.binary(max_size=200))
def test_any_bytes_are_a_value_or_corrupt(stored: bytes) -> None:
    try:
        unpack_value(stored)
    except CorruptValue as error:
        assert str(error)  # noqa: PT017


def test_an_extension_of_another_program_is_handed_out() -> None:
    stored = b"\x91\xc7\x03\x05abc"
    (extension,) = unpack_value(stored)
    assert (extension.code, extension.data) == (5, b"abc")
    assert pack_value([extension]) == stored


def test_valid_keys_become_bytes_and_others_are_refused() -> None:
    assert check_key("städte:1") == "städte:1".encode()
    assert check_key(b"\xff") == b"\xff"
    assert len(check_key("k" * KEY_BYTES_MAX)) == KEY_BYTES_MAX
    bad: list[Any] = ["", b"", "k" * (KEY_BYTES_MAX + 1), "ü" * 2_049, "\ud800", 7, None]
    for key in bad:
        with pytest.raises(BadRequest, match="key"):
            check_key(key)


@given(st.integers(0, 2**32 - 1), st.integers(0, 2**48 - 1), st.integers(0, 2**64 - 1))
def test_versions_have_one_text_each(round_: int, node: int, sequence: int) -> None:
    version = pack_version(Ballot(round_, node), sequence)
    text = version_to_text(version)
    assert version_from_text(text) == version
    assert set(text) <= set("0123456789abcdef.")


@pytest.mark.parametrize(
    "text", ["", "1.2", "1.2.3.4", "01.2.3", "1.2.3 ", "G.1.1", "123456789.1.1", "1.2.-3", None, 5]
)
def test_a_broken_version_is_refused(text: Any) -> None:
    with pytest.raises(BadRequest, match="not a version"):
        version_from_text(text)


@pytest.mark.parametrize("pack", [pack_value, lambda value: pack_values([1, value])])
@pytest.mark.parametrize("seconds", [-62_135_596_801, 253_402_300_800, 2**62])
def test_a_time_that_no_read_could_decode_is_refused(pack, seconds):
    with pytest.raises(BadRequest, match="could not be read back"):
        pack(msgpack.Timestamp(seconds))


def test_a_tuple_as_a_key_is_named_whatever_it_holds():
    with pytest.raises(BadRequest, match="of value is a tuple"):
        pack_value({(date(2026, 1, 1), "tea"): 3})
