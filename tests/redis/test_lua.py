"""The Lua of scripts, with the answers that Redis 7.0 gives."""

import gc
from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.redis.errors import RedisError
from kvstore.redis.lua import cjson, cmsgpack
from kvstore.redis.lua.interpreter import Interpreter
from kvstore.redis.lua.values import NULL
from kvstore.redis.protocol.replies import encode_reply


def call(texts):
    if texts[0] == b"fail":
        raise RedisError("WRONGTYPE no good")
    return texts


def run(script, *arguments):
    return Interpreter(call).run(script.encode("latin-1"), [], arguments)


@pytest.mark.parametrize(
    ("script", "answer"),
    [
        ("return 3.99", 3),
        ("return 0/0", -(2**63)),
        ("return {1, 'a', false, {2}, nil, 3}", [1, b"a", None, [2]]),
        ("return {double = 3.5}", 3.5),
        ("return {big_number = '123'}", b"123"),
        ("return {verbatim_string = {format = 'txt', string = 'hi'}}", b"hi"),
        ("return redis.sha1hex('a')", b"86f7e437faa5a7fce15d1ddcb9eaeaea377667b8"),
        ("return redis.call('x', 1, 2.5)", [b"x", b"1", b"2.5"]),
        ("local ok, fault = pcall(redis.call, 'fail') return fault", b"WRONGTYPE no good"),
        ("return redis.pcall('fail').err", b"WRONGTYPE no good"),
        ("return {bit.band(7, '3'), bit.bnot(0), bit.lshift(1, 33)}", [3, -1, 2]),
        ("return {bit.rshift(-1, 28), bit.arshift(-16, 2)}", [15, -4]),
        ("return {bit.rol(0x12345678, 8), bit.bswap(0x12345678)}", [878082066, 2018915346]),
        ("return {bit.tohex(255), bit.tohex(255, -4)}", [b"000000ff", b"00FF"]),
        ("return bit.tobit(2^40 + 5)", 5),
        ("return struct.pack('>I2i4s', 1, -2, 'ab')", b"\0\1\xff\xff\xff\xfeab\0"),
        ("return struct.pack('!bi4', 1, 2)", b"\1\0\0\0\2\0\0\0"),
        ("return {struct.unpack('Bc0>I2', '\\3abc\\1\\2')}", [b"abc", 258, 7]),
        ("return {struct.size('>I4i8'), struct.size('!8bd')}", [12, 16]),
        ("return cjson.encode({1, cjson.null, 'x/\\255'})", b'[1,null,"x\\/\xff"]'),
        ("return cjson.encode({[1] = 1, [3] = 2})", b"[1,null,2]"),
        ("return cjson.encode({{}, 0.1, 12345678901234567})", b"[{},0.1,1.2345678901235e+16]"),
        ("return cjson.decode('[\"a\\\\u00e9\\255\", null]')[1]", b"a\xc3\xa9\xff"),
        ("return cjson.decode('[null]')[1] == cjson.null", 1),
        ("return cmsgpack.pack({1, {a = 1}}, 'x', nil)", b"\x92\1\x81\xa1a\1\xa1x\xc0"),
        ("return cmsgpack.pack(1.5, 0.1)", b"\xca?\xc0\0\0\xcb?\xb9\x99\x99\x99\x99\x99\x9a"),
        ("return {cmsgpack.unpack(cmsgpack.pack(-200, 'a\\255', true))}", [-200, b"a\xff", 1]),
        ("return {cmsgpack.unpack_limit('\\1\\2\\3', 1, 1)}", [2, 2]),
    ],
)  # fmt: skip
def test_a_script(script, answer):
    assert run(script) == answer


def test_a_status_stays_one_line():
    assert encode_reply(run("return redis.status_reply('a\\r\\n+b')"), 2) == b"+a  +b\r\n"


@pytest.mark.parametrize(
    ("script", "fault"),
    [
        ("return nothing.at.all", "ERR user_script:1: attempt to index global 'nothing'"),
        ("redis.call('fail')", "^WRONGTYPE no good"),
        ("local t = {} t[1] = t return t", "nested too deeply"),
        ("local t = {} t[1] = t return cjson.encode(t)", "nested too deeply"),
        ("return cjson.encode({[1] = 1, [20] = 1})", "excessively sparse array"),
        ("return struct.unpack('>I4', 'a')", "data string too short"),
        ("return cmsgpack.unpack('\\217')", "Missing bytes"),
        ("return bit.band('x')", "number expected, got string"),
        ("return string.rep('x', 100000000)", "not enough memory"),
        ("return loadstring('\\27Lua')()", "attempt to call a nil value"),
        (
            "local p = {'\\27Lua'} return load(function() return table.remove(p) end)()",
            "a nil value",
        ),
        ("this is no Lua", "Error compiling script"),
    ],
)
def test_a_script_that_fails(script, fault, request):
    gc.disable()  # at the recursion limit, the callbacks and finalizers of other tests would fail
    request.addfinalizer(gc.enable)
    with pytest.raises(RedisError, match=fault):
        run(script)


def test_a_script_reaches_neither_files_nor_python():
    names = "python os io package require module dofile loadfile debug newproxy getfenv setfenv"
    found = run(
        "local t = {} for i, n in ipairs(ARGV) do t[i] = type(_G[n]) end return t", *names.split()
    )
    assert found == [b"nil"] * 12


def test_nothing_is_left_for_the_next_script():
    lua = Interpreter(call)
    for script in (
        b"x = 1 _G.y = 1 string.upper = nil redis.call = nil cjson.null = 1 KEYS[1] = 'z'",
        b"getmetatable('').__index = nil",
        b"loadstring('x = 1 string.upper = nil')()",
        b"coroutine.wrap(function() x = 1 table.concat = nil end)()",
        b"rawset(_G, 'x', 1) setmetatable(_G, {__index = function() return 1 end})",
        b"for name, value in pairs(_G) do _G[name] = nil end",
        b"collectgarbage('stop')",
    ):
        with suppress(RedisError):
            lua.run(script, [], [])
        check = b"return {tostring(x), tostring(y), ('a'):upper(), redis.call('b')[1], #KEYS}"
        assert lua.run(check, [], []) == [b"nil", b"nil", b"A", b"b", 0]


texts = st.binary(max_size=20)
plain = st.recursive(
    st.booleans() | st.integers(-(2**31), 2**40) | st.floats(width=32, allow_nan=False) | texts,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(texts, inner, max_size=4),
)


def as_table(value):
    """Lists are tables with the keys 1, 2, 3."""
    if isinstance(value, list):
        return {at: as_table(item) for at, item in enumerate(value, 1)}
    return {k: as_table(v) for k, v in value.items()} if isinstance(value, dict) else value


@given(plain)
def test_messagepack_is_read_as_it_was_packed(value):
    (found,) = cmsgpack.unpack(cmsgpack.pack(as_table(value)))
    assert as_table(found) == as_table(value)


@given(st.lists(texts))
def test_json_keeps_all_bytes(items):
    assert cjson.decode(cjson.encode(dict(enumerate(items, 1)))) == (items or {})
    assert cjson.decode(b"[null]") == [NULL]
