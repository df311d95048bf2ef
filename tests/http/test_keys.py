import time
from base64 import b64encode
from collections.abc import AsyncIterator
from hashlib import sha256
from urllib.parse import quote, quote_from_bytes

import msgpack
import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from kvstore.cluster.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from kvstore.cluster.operations import Get, Put
from kvstore.cluster.records import decode_record
from kvstore.http.app import resolve
from kvstore.http.targets import decode_percent, split_target
from kvstore.wire.protocol import Request
from tests.support.fake_node import FakeNode
from tests.support.http_harness import Harness, serving

pytestmark = pytest.mark.virtual_time

JSON = "application/json"
MSGPACK = "application/msgpack"


@pytest.fixture
async def http() -> AsyncIterator[Harness]:
    async with serving() as harness:
        yield harness


async def test_raw_bytes_come_back_as_they_were_put(http: Harness) -> None:
    made = await http.ask("PUT", "/v1/kv/k", b"\x00\xffabc", Content_Type="image/png")
    assert (made.status, made.body) == (201, b"")
    got = await http.ask("GET", "/v1/kv/k", Accept="application/json")
    assert (got.status, got.body) == (200, b"\x00\xffabc")
    assert got.headers["content-type"] == "image/png"
    assert got.headers["etag"] == made.headers["etag"]
    assert got.headers["x-content-type-options"] == "nosniff"
    assert got.headers["x-kv-primary"] == "127.0.0.1:8401"
    replaced = await http.ask("PUT", "/v1/kv/k", b"")
    assert replaced.status == 200
    assert replaced.headers["etag"] != made.headers["etag"]
    empty = await http.ask("GET", "/v1/kv/k")
    assert (empty.body, empty.headers["content-type"]) == (b"", "application/octet-stream")


async def test_arguments_in_a_body_are_refused_where_they_are_not_read(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k?ttl=100", b"x")
    form = {"Content_Type": "application/x-www-form-urlencoded"}
    answer = await http.ask("POST", "/v1/kv/k/touch", b"ttl=200", **form)
    assert (answer.status, answer.problem) == (400, "bad-parameter")
    assert "x-kv-expires-at" in (await http.ask("GET", "/v1/kv/k")).headers
    answer = await http.ask("POST", "/v1/kv/n/incr", b'{"by": 5}', Content_Type=JSON)
    assert "?ttl=60" in answer.json["detail"]
    for empty in (b"", b"{}", b"null\n"):  # some programs always send something
        assert (await http.ask("POST", "/v1/kv/n/incr", empty)).status == 200
    assert (await http.ask("GET", "/v1/kv/n")).body == b"3"


@pytest.mark.parametrize("seconds", ["2.592e+06", "4.999836921691895", "1E2", "1E002", "60"])
async def test_seconds_may_be_written_as_programs_write_numbers(http: Harness, seconds) -> None:
    query = f"ttl={quote(seconds)}"
    assert (await http.ask("PUT", f"/v1/kv/k?{query}", b"x")).status == 201


@pytest.mark.parametrize("seconds", ["1e99", "1e", "nan", "0e5"])
async def test_other_seconds_are_refused(http: Harness, seconds: str) -> None:
    answer = await http.ask("PUT", f"/v1/kv/k?ttl={seconds}", b"x")
    assert (answer.status, answer.problem) == (400, "bad-parameter")


async def test_a_stored_content_type_cannot_break_the_answer(http: Harness) -> None:
    value = msgspec.Raw(msgpack.packb(b"abc"))
    put = Put(b"k", value, "text/plain\r\nSet-Cookie: a=b")  # written by another program
    await http.node.submit(Request(0, 1, 1, False, 1_000, 0, [put], [b""]))
    got = await http.ask("GET", "/v1/kv/k")
    assert (got.status, got.body) == (200, b"abc")
    assert got.headers["content-type"] == "application/octet-stream"


async def test_json_becomes_a_value_and_is_given_in_the_form_that_accept_prefers(
    http: Harness,
) -> None:
    body = b'{"a": [1, 2.5, null, "\xc3\xa4"], "b": {"$bytes": "AP8="}}'
    await http.ask("PUT", "/v1/kv/k", body, Content_Type="application/json; charset=utf-8")
    stored = decode_record(http.node.records[b"k"])
    value = {"a": [1, 2.5, None, "ä"], "b": b"\x00\xff"}
    assert msgpack.unpackb(stored.value) == value
    assert stored.content_type == ""

    as_json = await http.ask("GET", "/v1/kv/k")
    assert as_json.json == {"a": [1, 2.5, None, "ä"], "b": {"$bytes": "AP8="}}
    assert as_json.headers["vary"] == "Accept"
    accept = "text/html;q=0.9, application/msgpack;q=0.8, */*;q=0.1"
    packed = await http.ask("GET", "/v1/kv/k", Accept=accept)
    assert packed.headers["content-type"] == MSGPACK
    assert msgpack.unpackb(packed.body) == value
    assert packed.headers["etag"] != as_json.headers["etag"], "two bodies, two strong tags"
    in_lines = await http.ask("GET", "/v1/kv/k", Accept=accept.replace(", ", "\r\nAccept: "))
    assert in_lines.body == packed.body
    java = "text/html, image/gif, image/jpeg, *; q=.2, */*; q=.2"  # of HttpURLConnection
    assert (await http.ask("GET", "/v1/kv/k", Accept=java)).headers["content-type"] == JSON
    refused = await http.ask("GET", "/v1/kv/k", Accept="image/png, application/json;q=0")
    assert (refused.status, refused.problem) == (406, "not-acceptable")


async def test_msgpack_is_stored_as_the_value_that_it_is(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k", msgpack.packb({1: b"x"}), Content_Type=MSGPACK)
    assert msgpack.unpackb(decode_record(http.node.records[b"k"]).value, strict_map_key=False) == {
        1: b"x"
    }
    assert (await http.ask("GET", "/v1/kv/k")).json == {"$map": [[1, {"$bytes": "eA=="}]]}


@pytest.mark.parametrize(
    ("content_type", "body", "says"),
    [
        (JSON, b"{", "line 1"),
        (JSON, b"", "not JSON"),
        (JSON, b'{"a": NaN}', "NaN"),
        (JSON, b'{"a": 1, "a": 2}', "twice"),
        (JSON, b"18446744073709551616", "64 bits"),
        (JSON, b"1e999", "64-bit float"),
        (JSON, b'"\xff"', "UTF-8"),
        (JSON, b'"\\ud800"', "surrogate"),
        *(  # the parser's own limit is between these, and depends on the version of Python
            pytest.param(JSON, b"[" * depth + b"]" * depth, "nested", id=f"{depth} levels")
            for depth in (129, 700, 5_000, 30_000, 200_000)
        ),
        (JSON, b'{"$bytes": "no base64!"}', "$bytes"),
        (JSON, b'{"$map": ["ab"]}', "$map"),
        (JSON, b'{"$datetime": "2024-01-01T00:00:00"}', "$datetime"),
        (MSGPACK, b"\xc1", "MessagePack"),
        (MSGPACK, b"\x92\x01", "MessagePack"),
        (MSGPACK, b"\x01\x01", "MessagePack"),
        (MSGPACK, b"\xdf\xff\xff\xff\xff", "MessagePack"),
        (MSGPACK, b"\x91" * 5_000 + b"\x01", "MessagePack"),
        (MSGPACK, b"\x91" * 200 + b"\x01", "nested"),
    ],
)
async def test_an_invalid_value_is_refused_and_nothing_is_stored(
    http: Harness, content_type: str, body: bytes, says: str
) -> None:
    answer = await http.ask("PUT", "/v1/kv/k", body, Content_Type=content_type)
    assert (answer.status, answer.problem) == (400, "bad-value")
    assert says in answer.json["detail"]
    assert http.node.requests == []
    assert http.metrics.refusals["bad-value"] == 1


async def test_a_document_over_the_limit_is_413(http: Harness) -> None:
    largest = b"x" * (VALUE_BYTES_MAX - 5)
    assert (await http.ask("PUT", "/v1/kv/k", largest)).status == 201
    assert (await http.ask("GET", "/v1/kv/k")).body == largest
    text = b'"%b"' % (b"x" * (VALUE_BYTES_MAX - 4))
    answer = await http.ask("PUT", "/v1/kv/k", text, Content_Type="application/json")
    assert (answer.status, answer.problem) == (413, "too-large")


@pytest.mark.parametrize(
    ("name", "value", "problem"),
    [
        ("Content-Type", "nonsense", "bad-header"),
        ("Content-Type", "text/plain;" + "x" * 300, "bad-header"),
        ("Content-Type", "application/json; charset=latin-1", "unsupported-media-type"),
        ("Content-Encoding", "gzip", "unsupported-media-type"),
        ("Content-Range", "bytes 5-9/10", "bad-header"),
        ("Idempotency-Key", "", "bad-header"),
        ("Idempotency-Key", "x" * 256, "bad-header"),
        ("If-Match", "1.2.3", "bad-header"),
        ("If-Match", '"a" "b"', "bad-header"),
        ("If-Match", ",", "bad-header"),
        ("If-None-Match", '"1.7.1"', "condition-not-supported"),
        ("If-Unmodified-Since", "Mon, 23 Nov 2026 18:07:38 GMT", "condition-not-supported"),
    ],
)
async def test_bad_and_unsupported_headers_change_nothing(
    http: Harness, name: str, value: str, problem: str
) -> None:
    answer = await http.ask_with("PUT", "/v1/kv/k", b"v", {name: value})
    assert answer.problem == problem
    assert http.node.requests == []


async def test_put_under_conditions(http: Harness) -> None:
    absent = await http.ask("PUT", "/v1/kv/k", b"0", If_Match="*")
    assert (absent.status, absent.json["current"]) == (412, None)
    first = (await http.ask("PUT", "/v1/kv/k", b"1", If_None_Match="*")).headers["etag"]
    again = await http.ask("PUT", "/v1/kv/k", b"2", If_None_Match="*")
    assert (again.status, again.headers["etag"]) == (412, first)
    second = await http.ask("PUT", "/v1/kv/k", b"2", If_Match=first)
    assert second.status == 200
    stale = await http.ask("PUT", "/v1/kv/k", b"3", If_Match=first)
    assert (stale.status, stale.problem) == (412, "condition-failed")
    assert f'"{stale.json["current"]}"' == second.headers["etag"]
    many = f'"junk", W/"x", {first}, {second.headers["etag"]}, "9.9.9"'
    assert (await http.ask("PUT", "/v1/kv/k", b"4", If_Match=many)).status == 200
    assert (await http.ask("PUT", "/v1/kv/k", b"5", If_Match='"junk"')).status == 412
    assert (await http.ask("PUT", "/v1/kv/z", b"5", If_Match='"junk"')).json["current"] is None
    assert (await http.ask("PUT", "/v1/kv/k", b"6", If_Match="*")).status == 200
    both = await http.ask("PUT", "/v1/kv/k", b"7", If_Match="*", If_None_Match="*")
    assert both.status == 501
    assert (await http.ask("GET", "/v1/kv/k")).body == b"6"


async def test_all_attempts_of_a_write_share_its_time(http: Harness) -> None:
    tag = (await http.ask("PUT", "/v1/kv/k", b"1")).headers["etag"]
    http.node.fail = lambda op: time.sleep(0.02)
    assert (await http.ask("PUT", "/v1/kv/k", b"2", If_Match=f'{tag}, "9.9.9"')).status == 200
    first, second = http.node.requests[1:]
    assert second.timeout_ms <= first.timeout_ms - 19


async def test_the_tag_of_the_msgpack_form_is_good_for_a_write(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k", b"1", Content_Type=JSON)
    tag = (await http.ask("GET", "/v1/kv/k", Accept=MSGPACK)).headers["etag"]
    assert (await http.ask("PUT", "/v1/kv/k", b"2", If_Match=tag)).status == 200


async def test_delete(http: Harness) -> None:
    assert (await http.ask("DELETE", "/v1/kv/k")).problem == "not-found"
    tag = (await http.ask("PUT", "/v1/kv/k", b"1")).headers["etag"]
    assert (await http.ask("DELETE", "/v1/kv/k", If_Match='"1.1.1"')).status == 412
    gone = await http.ask("DELETE", "/v1/kv/k", If_Match=tag)
    assert (gone.status, gone.body) == (204, b"")
    assert (await http.ask("DELETE", "/v1/kv/k", If_Match=tag)).status == 404
    assert (await http.ask("GET", "/v1/kv/k")).problem == "not-found"


async def test_get_under_conditions(http: Harness) -> None:
    tag = (await http.ask("PUT", "/v1/kv/k", b"1")).headers["etag"]
    for header in (tag, f'"x", W/{tag}', "*", f'"x",, {tag} ,'):  # RFC 9110, 5.6.1.2
        same = await http.ask("GET", "/v1/kv/k", If_None_Match=header)
        assert (same.status, same.headers["etag"]) == (304, tag)
    assert (await http.ask("HEAD", "/v1/kv/k", If_None_Match=tag)).status == 304
    assert (await http.ask("GET", "/v1/kv/k", If_None_Match='"x"')).body == b"1"
    assert (await http.ask("GET", "/v1/kv/k", If_Match=f'"x", {tag}')).body == b"1"
    other = await http.ask("GET", "/v1/kv/k", If_Match='"x"')
    assert f'"{other.json["current"]}"' == tag
    date = "Mon, 23 Nov 2026 18:07:38 GMT"
    for header in ("If-Modified-Since", "If-Unmodified-Since"):  # RFC 9110, 13.1.3 and 13.1.4
        assert (await http.ask_with("GET", "/v1/kv/k", None, {header: date})).body == b"1"
        assert (await http.ask_with("GET", "/v1/kv", None, {header: date})).status == 200
    assert (await http.ask("PUT", "/v1/kv/k", b"2", If_Modified_Since=date)).status == 200
    assert (await http.ask("PUT", "/v1/kv/k", b"2", If_Range=date)).status == 200


@pytest.mark.parametrize(
    ("text", "status", "body"),
    [
        ("bytes=0-3", 206, b"0123"),
        ("bytes=7-", 206, b"789"),
        ("bytes=-2", 206, b"89"),
        ("bytes=-99", 206, b"0123456789"),
        ("bytes=8-99", 206, b"89"),
        ("items=0-1", 200, b"0123456789"),
        ("bytes=0-9223372036854775807", 206, b"0123456789"),
        ("bytes=0-" + "9" * 5_000, 206, b"0123456789"),
        ("bytes=-9223372036854775808", 206, b"0123456789"),
        ("bytes=10-", 416, None),
        ("bytes=99999999999999999999-", 416, None),
        ("bytes=-0", 416, None),
        ("bytes=5-4", 200, b"0123456789"),
        ("bytes=-", 200, b"0123456789"),
        ("bytes=0-1,3-4", 200, b"0123456789"),
        ("bytes=x", 200, b"0123456789"),
    ],
)
async def test_ranges(http: Harness, text: str, status: int, body: bytes | None) -> None:
    await http.ask("PUT", "/v1/kv/k", b"0123456789")
    answer = await http.ask("GET", "/v1/kv/k", Range=text)
    assert answer.status == status
    if body is None:
        assert answer.headers["content-range"] == "bytes */10"
    else:
        assert answer.body == body


async def test_if_range_and_head(http: Harness) -> None:
    tag = (await http.ask("PUT", "/v1/kv/k", b"0123456789")).headers["etag"]
    part = await http.ask("GET", "/v1/kv/k", Range="bytes=2-3", If_Range=tag)
    assert (part.status, part.body) == (206, b"23")
    assert part.headers["content-range"] == "bytes 2-3/10"
    whole = await http.ask("GET", "/v1/kv/k", Range="bytes=2-3", If_Range='"x"')
    assert (whole.status, len(whole.body)) == (200, 10)
    dated = await http.ask("GET", "/v1/kv/k", Range="bytes=2-3", If_Range="Mon, 23 Nov 2026")
    assert (dated.status, len(dated.body)) == (200, 10)
    head = await http.ask("HEAD", "/v1/kv/k", Range="bytes=2-3")
    assert (head.status, head.headers["content-length"]) == (200, "10")


async def test_time_to_live() -> None:
    now = [1_000_000]
    async with serving(FakeNode(now_ms=lambda: now[0])) as http:
        await http.ask("PUT", "/v1/kv/k?ttl=1.5", b"v")
        got = await http.ask("GET", "/v1/kv/k")
        assert got.headers["x-kv-expires-at"] == "1970-01-01T00:16:41.500Z"
        now[0] += 1_500
        assert (await http.ask("GET", "/v1/kv/k")).status == 404
        assert (await http.ask("PUT", "/v1/kv/k", b"v")).status == 201


@pytest.mark.parametrize(
    "query",
    [
        *("ttl=0", "ttl=-1", "ttl=x", "ttl=1e11", "ttl=nan", "ttl=4000000000", "ttl=", "tll=60"),
        *("ttl=1&ttl=2", "timeout=0", "timeout=61", "ttl=%zz", "ttl=%ff", "consistency=eventual"),
    ],
)
async def test_bad_parameters_store_nothing(http: Harness, query: str) -> None:
    answer = await http.ask("PUT", f"/v1/kv/k?{query}", b"v")
    assert (answer.status, answer.problem) == (400, "bad-parameter")
    assert http.node.requests == []


async def test_incr(http: Harness) -> None:
    first = await http.ask("POST", "/v1/kv/n/incr")
    assert (first.body, first.headers["content-type"]) == (b"1", JSON)
    assert (await http.ask("POST", "/v1/kv/n/incr?by=-5")).json == -4
    assert (await http.ask("GET", "/v1/kv/n")).json == -4
    assert (await http.ask("POST", "/v1/kv/n/incr?by=9223372036854775808")).status == 400
    await http.ask("PUT", "/v1/kv/t", b"text")
    assert (await http.ask("POST", "/v1/kv/t/incr")).problem == "wrong-type"


async def test_a_counter_can_expire_and_a_put_can_keep_that(http: Harness) -> None:
    first = await http.ask("POST", "/v1/kv/n/incr?ttl=60")
    expiry = (await http.ask("GET", "/v1/kv/n")).headers["x-kv-expires-at"]
    second = await http.ask("POST", "/v1/kv/n/incr?ttl=5&by=-3")
    assert (first.json, second.json) == (1, -2)
    await http.ask("PUT", "/v1/kv/n?ttl=keep", b"7", Content_Type=JSON)
    read = await http.ask("GET", "/v1/kv/n")
    assert (read.json, read.headers["x-kv-expires-at"]) == (7, expiry)


async def test_raw_stores_json_as_bytes(http: Harness) -> None:
    body = b'{"a":  1,}'
    await http.ask("PUT", "/v1/kv/k?raw=1", body, Content_Type=JSON)
    read = await http.ask("GET", "/v1/kv/k")
    assert (read.body, read.headers["content-type"]) == (body, JSON)
    assert "vary" not in read.headers  # by this the dashboard tells bytes from other values
    refused = await http.ask("PUT", "/v1/kv/k?raw=1", body, Content_Type="json")
    assert refused.problem == "bad-header"


async def test_touch_sets_and_removes_a_time_to_live(http: Harness) -> None:
    made = await http.ask("PUT", "/v1/kv/k", b"v", Content_Type="text/plain")
    touched = await http.ask("POST", "/v1/kv/k/touch?ttl=60")
    assert (touched.status, touched.body) == (204, b"")
    assert touched.headers["etag"] != made.headers["etag"]
    read = await http.ask("GET", "/v1/kv/k")
    assert (read.body, read.headers["content-type"]) == (b"v", "text/plain")
    assert read.headers["etag"] == touched.headers["etag"]
    assert "x-kv-expires-at" in read.headers
    assert "?ttl=never" in (await http.ask("POST", "/v1/kv/k/touch")).json["detail"]
    assert "x-kv-expires-at" in (await http.ask("GET", "/v1/kv/k")).headers
    await http.ask("POST", "/v1/kv/k/touch?ttl=never")
    assert "x-kv-expires-at" not in (await http.ask("GET", "/v1/kv/k")).headers
    assert (await http.ask("POST", "/v1/kv/none/touch?ttl=1")).problem == "not-found"
    assert (await http.ask("POST", "/v1/kv/k/touch?ttl=0")).problem == "bad-parameter"
    assert (await http.ask("POST", "/v1/kv/k/touch?ttl=9", If_Match="*")).status == 204
    tag = (await http.ask("GET", "/v1/kv/k")).headers["etag"]
    renewed = await http.ask("POST", "/v1/kv/k/touch?ttl=9", If_Match=tag)
    assert renewed.status == 204
    late = await http.ask("POST", "/v1/kv/k/touch?ttl=9", If_Match=tag)
    assert f'"{late.json["current"]}"' == renewed.headers["etag"]
    assert (await http.ask("POST", "/v1/kv/none/touch?ttl=9", If_Match=tag)).status == 404


async def test_incr_is_an_action_of_post_only(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/a/incr", b"v")
    assert list(http.node.records) == [b"a/incr"]
    assert (await http.ask("GET", "/v1/kv/a/incr")).body == b"v"
    await http.ask("POST", "/v1/kv/b/incr/incr")
    assert b"b/incr" in http.node.records
    assert (await http.ask("POST", "/v1/kv/b%2Fincr")).status == 405
    assert (await http.ask("POST", "/v1/kv//incr")).problem == "bad-key", "it is empty"


async def test_the_consistency_parameter_makes_a_read_eventual(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k", b"v")
    await http.ask("GET", "/v1/kv/k?consistency=eventual")
    op = http.node.requests[-1].ops[0]
    assert isinstance(op, Get)
    assert op.eventual


async def test_a_damaged_record_is_answered_with_a_corrupt_value_problem(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k", b"value")
    http.node.records[b"k"] = http.node.records[b"k"][:-1] + b"X"
    answer = await http.ask("GET", "/v1/kv/k")
    assert (answer.status, answer.problem) == (500, "corrupt-value")


@pytest.mark.parametrize(
    ("target", "key"),
    [
        ("/v1/kv/a/../b", b"a/../b"),
        ("/v1/kv/a//b/", b"a//b/"),
        ("/v1/kv//", b"/"),
        ("/v1/kv/.", b"."),
        ("/v1/kv/..", b".."),
        ("/v1/kv/../../etc", b"../../etc"),
        ("/v1/kv/a%2Fb", b"a/b"),
        ("/v1/kv/a%252Fb", b"a%2Fb"),
        ("/v1/kv/%2e%2E", b".."),
        ("/v1/kv/?key=..", b".."),
        ("/v1/kv/a+b%20c", b"a+b c"),
        ("/v1/kv/%00%ff", b"\x00\xff"),
        ("/v1/kv/%C3%A4", "ä".encode()),
        ("/v1/kv/a%3Fb%23c", b"a?b#c"),
        ("/v1/kv/a;b=c:d@e", b"a;b=c:d@e"),
        ("/v1/kv/{tag}x", b"{tag}x"),
        ("http://other/v1/kv/a//b", b"a//b"),
    ],
)
async def test_a_key_is_never_a_path(http: Harness, target: str, key: bytes) -> None:
    assert (await http.ask("PUT", target, b"v")).status == 201
    assert list(http.node.records) == [key]
    assert (await http.ask("GET", target)).body == b"v"


async def test_a_key_is_not_taken_from_the_query_if_the_path_has_one(http: Harness) -> None:
    assert (await http.ask("PUT", "/v1/kv/a?key=b", b"v")).problem == "bad-parameter"


async def test_the_etag_of_a_put_of_json_names_the_value_in_any_spelling(http: Harness) -> None:
    json = {"Content_Type": "application/json"}
    etag = (await http.ask("PUT", "/v1/kv/a", b'{ "b": 1 }', **json)).headers["etag"]
    read = await http.ask("GET", "/v1/kv/a")
    assert (read.body, read.headers["etag"]) == (b'{"b":1}', etag)
    assert (await http.ask("PUT", "/v1/kv/a", b"2", If_Match=etag, **json)).status == 200


@pytest.mark.parametrize(
    "target", ["/v1/kv/", "/v1/kv/a%", "/v1/kv/a%2", "/v1/kv/a%zz", "/v1/kv/" + "x" * 4_097]
)
async def test_an_invalid_key_is_refused(http: Harness, target: str) -> None:
    answer = await http.ask("PUT", target, b"v")
    assert (answer.status, answer.problem) == (400, "bad-key")
    assert http.node.requests == []


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(key=st.binary(min_size=1, max_size=40), safe=st.sampled_from(["", "/", "/.~!$&'()*,;=:@"]))
def test_any_key_survives_percent_encoding(key: bytes, safe: str) -> None:
    path, query = split_target("/v1/kv/" + quote_from_bytes(key, safe=safe) + "?ttl=1")
    _, encoded = resolve("GET", path)
    assert decode_percent(encoded, "The key", "bad-key") == key
    assert query == "ttl=1"


async def test_the_longest_key_fits_percent_encoded(http: Harness) -> None:
    key = bytes(range(256)) * (KEY_BYTES_MAX // 256)
    target = "/v1/kv/" + "".join(f"%{byte:02x}" for byte in key)
    assert (await http.ask("PUT", target, b"v")).status == 201
    assert list(http.node.records) == [key]


@pytest.mark.parametrize("tag", ['W/"{}"', '"{}-gzip"', 'W/"{}-msgpack"', '"{}-br"'])
async def test_a_write_accepts_an_etag_that_a_proxy_has_changed(tag: str) -> None:
    """nginx and Apache change the tags of answers that they compress."""
    async with serving() as http:
        version = (await http.ask("PUT", "/v1/kv/k", b"1")).headers["etag"].strip('"')
        written = await http.ask("PUT", "/v1/kv/k", b"2", If_Match=tag.format(version))
        assert written.status == 200
        late = await http.ask("PUT", "/v1/kv/k", b"3", If_Match=tag.format(version))
        assert late.problem == "condition-failed"


@pytest.mark.parametrize("name", ["Content-Digest", "Repr-Digest"])
async def test_a_small_body_must_have_the_announced_digest(name: str) -> None:
    async with serving() as http:
        digest = f"sha-256=:{b64encode(sha256(b'value').digest()).decode()}:"
        for body, announced, status in (
            (b"value", digest, 201),
            (b"valve", digest, 400),
            (b"value", "sha-256=:AAAA:", 400),
            (b"value", "md5=:AAAA:", 200),
        ):
            answer = await http.ask_with("PUT", "/v1/kv/k", body, {name: announced})
            assert answer.status == status
        assert (await http.ask("GET", "/v1/kv/k")).body == b"value"
