"""Lua's `cmsgpack` on edge cases, with the answers that Redis 7.0 gives."""

import pytest

from kvstore.redis.errors import RedisError
from kvstore.redis.lua.interpreter import Interpreter

NEST = "local function nest(n) local t = 1 for _ = 1, n do t = {t} end return t end "


def run(expression, *arguments):
    return Interpreter(None).run(f"{NEST} return {expression}".encode(), [], arguments)


@pytest.mark.parametrize(
    ("values", "packed"),
    [
        ("-0.0, 128, -33, 2^32", "00 cc80 d0df cf0000000100000000"),
        ("-2^63, 2^63, 2^64", "d38000000000000000 ca5f000000 ca5f800000"),
        ("{0.5, 0.1, 1/0, 1e39}", "94 ca3f000000 cb3fb999999999999a ca7f800000 cb48078287f49c4a1d"),
        ("{}, {1, nil, 3}, {[0] = 1}", "90 8201010303 810001"),
        ("{[true] = 1}", "81c301"),
        ("cjson.null, type, false", "c0 c0 c2"),
        ("nest(16)", 16 * "91" + "01"),
        ("nest(17)", 16 * "91" + "c0"),
    ],
)
def test_pack(values, packed):
    assert run(f"cmsgpack.pack({values})") == bytes.fromhex(packed)


@pytest.mark.parametrize(
    ("size", "header"),
    [(31, "bf"), (32, "d920"), (255, "d9ff"), (256, "da0100"), (65_536, "db00010000")],
)
def test_a_string_keeps_its_bytes(size, header):
    string = (size * b"\xc3\xa9\xff\0\xed\xa0\x80")[:size]
    packed = bytes.fromhex(header) + string
    assert run("cmsgpack.pack(ARGV[1])", string) == packed
    assert run("cmsgpack.unpack(ARGV[1])", packed) == string


@pytest.mark.parametrize(
    ("call", "results"),
    [
        ("unpack(ARGV[1], 'ignored')", [1, 2, 3]),
        ("unpack_one(ARGV[1], nil)", [1, 1]),
        ("unpack_one(ARGV[1], 2)", [-1, 3]),
        ("unpack_one(ARGV[1], 3)", [-1]),
        ("unpack_one(ARGV[1] .. '\\193', 2)", [3, 3]),
        ("unpack_limit(ARGV[1], 2)", [2, 1, 2]),
        ("unpack_limit(ARGV[1], 0, 1)", [1]),
        ("unpack_limit(ARGV[1], 0)", [1, 2, 3]),
    ],
)
def test_offsets_and_limits(call, results):
    assert run(f"{{cmsgpack.{call}}}", b"\1\2\3") == results


def test_nil_in_an_array_keeps_the_positions():
    assert run("cmsgpack.unpack(ARGV[1])[3]", bytes.fromhex("9301c003")) == 3


@pytest.mark.parametrize(
    ("data", "fault"),
    [
        ("9201", "Missing bytes"),
        ("ddffffffff", "Missing bytes"),
        ("dbffffffff61", "Missing bytes"),
        ("c1", "Bad data format"),
        ("c40161", "Bad data format"),
        ("c70001", "Bad data format"),
        ("d6ff00000000", "Bad data format"),
        ("81c001", "table index is nil"),
        ("81ca7fc0000001", "table index is NaN"),
    ],
)
def test_invalid_input(data, fault):
    with pytest.raises(RedisError, match=fault):
        run("cmsgpack.unpack(ARGV[1])", bytes.fromhex(data))
