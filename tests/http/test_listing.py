import time
from collections.abc import AsyncIterator
from unittest.mock import ANY
from urllib.parse import quote

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.scanning.cursors import ScanPlace, decode_cursor, encode_cursor
from kvstore.cluster.limits import KEY_BYTES_MAX, SLOT_COUNT_MAX
from kvstore.cluster.operations import Code, Failed, Result, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import BadRequest
from kvstore.http import HttpSettings
from kvstore.node.routing.pending_request import NO_ROOM
from kvstore.values.json import dump_json
from tests.support.fake_node import FakeNode
from tests.support.http_harness import Harness, serving

pytestmark = pytest.mark.virtual_time

SLOTS = 64


@pytest.fixture
async def http() -> AsyncIterator[Harness]:
    async with serving(FakeNode(SLOTS)) as harness:
        yield harness


async def fill(http: Harness, keys: list[str], body: bytes = b"1") -> None:
    for key in keys:
        await http.ask("PUT", f"/v1/kv/{quote(key)}", body, Content_Type="application/json")


async def read_all_pages(http: Harness, query: str) -> list[list[str]]:
    """Read all pages of a listing."""
    pages: list[list[str]] = []
    cursor = ""
    while True:
        answer = await http.ask("GET", f"/v1/kv?{query}&cursor={cursor}")
        assert answer.status == 200, answer.body
        found = answer.json
        pages.append(found.get("keys") or [entry["key"] for entry in found.get("entries", [])])
        if found["next"] is None:
            return pages
        cursor = found["next"]


def in_order(keys: list[str]) -> list[str]:
    return sorted(keys, key=lambda key: (slot_of(key.encode(), SLOTS), key.encode()))


@pytest.mark.long
@pytest.mark.parametrize("limit", [1, 7, 100, 1000])
@pytest.mark.parametrize("values", ["", "&values=1"])
async def test_pages_hold_every_key_once_in_order(http: Harness, limit: int, values: str) -> None:
    keys = [f"city:{n}" for n in range(60)] + [f"{{hot}}:{n}" for n in range(40)]
    await fill(http, keys)
    await fill(http, ["town:1", "cit"])
    pages = await read_all_pages(http, f"prefix=city:&limit={limit}{values}")
    assert [key for page in pages for key in page] == in_order(keys[:60])
    assert all(len(page) <= limit for page in pages)
    tagged = await read_all_pages(http, f"prefix=%7Bhot%7D:&limit={limit}{values}")
    assert [key for page in tagged for key in page] == in_order(keys[60:])
    everything = await read_all_pages(http, f"limit={limit}{values}")
    assert sum(map(len, everything)) == 102


async def test_a_prefix_with_a_complete_tag_reads_only_one_slot(http: Harness) -> None:
    await fill(http, ["{hot}:1"])
    http.node.requests.clear()
    assert (await http.ask("GET", "/v1/kv?prefix=%7Bhot%7D")).json["keys"] == ["{hot}:1"]
    assert sum(len(request.ops) for request in http.node.requests) == 1


async def test_entries_have_version_content_type_and_expiry(http: Harness) -> None:
    put = await http.ask("PUT", "/v1/kv/r?ttl=1", b"\x00", Content_Type="image/png")
    assert (await http.ask("GET", "/v1/kv?values=true")).json["entries"] == [
        {
            "key": "r",
            "value": {"$bytes": "AA=="},
            "version": put.headers["etag"].strip('"'),
            "content_type": "image/png",
            "expires_at": "1970-01-01T00:00:02.000Z",
        }
    ]
    await http.ask("PUT", "/v1/kv/%ff", b"1")
    assert {"$bytes": "/w=="} in (await http.ask("GET", "/v1/kv")).json["keys"]


async def test_the_work_of_a_page_is_bounded_and_an_empty_page_goes_on() -> None:
    async with serving(FakeNode(16_384)) as http:
        last = next(f"k{n}" for n in range(10**6) if slot_of(f"k{n}".encode(), 16_384) == 16_383)
        await fill(http, [last])
        http.node.requests.clear()
        first = (await http.ask("GET", "/v1/kv?prefix=k")).json
        assert first["keys"] == []
        assert first["next"]
        assert sum(not op.slots for asked in http.node.requests for op in asked.ops) <= 4_096
        pages = await read_all_pages(http, "prefix=k")
        assert pages[-1] == [last]
        assert len(pages) <= 4


async def test_a_page_ends_early_when_its_values_are_large() -> None:
    settings = HttpSettings(answer_bytes_max=50_000)
    async with serving(FakeNode(SLOTS), settings) as http:
        keys = [f"k{n}" for n in range(30)]
        for key in keys:
            await http.ask("PUT", f"/v1/kv/{key}", b"x" * 20_000)
        pages = await read_all_pages(http, "values=1")
        assert sorted(key for page in pages for key in page) == sorted(keys)
        assert max(map(len, pages)) == 3
        largest = max(len(request.ops) for request in http.node.requests)
        assert largest <= 48


async def test_a_page_that_is_too_large_for_one_frame_is_read_slot_by_slot(http: Harness) -> None:
    await fill(http, ["a", "b", "c"])

    def fail(op: object) -> Result | None:
        many = len(http.node.requests[-1].ops) > 1
        return NO_ROOM if many and isinstance(op, Scan) else None

    http.node.fail = fail
    entries = (await http.ask("GET", "/v1/kv?values=1")).json["entries"]
    assert sorted(entry["key"] for entry in entries) == ["a", "b", "c"]


async def test_an_outage_is_no_empty_listing(http: Harness) -> None:
    await fill(http, ["{a}"])
    http.node.fail = lambda op: Failed(Code.UNAVAILABLE, "no quorum")
    answer = await http.ask("GET", "/v1/kv?prefix=%7Ba%7D&timeout=0.05")
    assert (answer.status, answer.problem) == (503, "unavailable")


async def test_a_listing_returns_the_keys_that_it_found_before_its_timeout(http: Harness) -> None:
    """Otherwise a client of a busy node would never get a page that takes longer than the
    timeout."""
    keys = [f"k{n}" for n in range(40)]
    await fill(http, keys)
    http.node.requests.clear()

    def fail(op: object) -> Result | None:
        return Failed(Code.DEADLINE, "time was over") if len(http.node.requests) > 1 else None

    http.node.fail = fail
    page = (await http.ask("GET", "/v1/kv?values=1&timeout=0.2")).json
    found = [entry["key"] for entry in page["entries"]]
    assert found == in_order(keys)[: len(found)]
    assert page["next"]
    answer = await http.ask("GET", f"/v1/kv?values=1&cursor={page['next']}&timeout=0.05")
    assert answer.problem == "deadline-exceeded"


async def test_a_page_ends_when_its_time_is_over(http: Harness) -> None:
    keys = [f"k{n}" for n in range(20)]
    await fill(http, keys)
    http.node.fail = lambda op: time.sleep(0.005)
    pages = await read_all_pages(http, "values=1&timeout=0.02")
    assert len(pages) > 1
    assert [key for page in pages for key in page] == in_order(keys)


@pytest.mark.parametrize(
    "query",
    ["limit=0", "limit=1001", "limit=x", "values=yes", "prefix=%zz", "prefix=" + "x" * 4_097],
)
async def test_bad_parameters_are_refused(http: Harness, query: str) -> None:
    assert (await http.ask("GET", f"/v1/kv?{query}")).problem == "bad-parameter"


async def test_bad_cursors_are_refused(http: Harness) -> None:
    good = encode_cursor(ScanPlace(3, b"key"), b"p")
    for bad in ("x", "%00", good[:-1], good + "A", good.swapcase(), "+" + good[1:], "%C3%A4"):
        assert (await http.ask("GET", f"/v1/kv?prefix=p&cursor={bad}")).problem == "bad-cursor"
    assert (await http.ask("GET", f"/v1/kv?prefix=q&cursor={good}")).problem == "bad-cursor"
    beyond = encode_cursor(ScanPlace(SLOTS, b""), b"p")
    assert (await http.ask("GET", f"/v1/kv?prefix=p&cursor={beyond}")).problem == "bad-cursor"
    assert (await http.ask("GET", f"/v1/kv?prefix=p&cursor={good}")).status == 200


@given(
    slot=st.integers(0, SLOT_COUNT_MAX - 1),
    after=st.binary(max_size=KEY_BYTES_MAX),
    prefix=st.binary(max_size=50),
)
def test_a_cursor_survives_encoding(slot: int, after: bytes, prefix: bytes) -> None:
    text = encode_cursor(ScanPlace(slot, after), prefix)
    assert decode_cursor(text, prefix) == ScanPlace(slot, after)
    assert text.replace("-", "").replace("_", "").isalnum()


@given(text=st.text(max_size=60))
def test_any_text_is_a_cursor_or_a_clear_error(text: str) -> None:
    with pytest.raises(BadRequest, match="cursor"):
        decode_cursor(text, b"")


@given(data=st.data())
def test_a_damaged_cursor_never_skips_keys(data: st.DataObject) -> None:
    text = encode_cursor(ScanPlace(5, b"some key"), b"")
    at = data.draw(st.integers(0, len(text) - 1))
    letter = data.draw(st.sampled_from("ABCabc019-_"))
    damaged = text[:at] + letter + text[at + 1 :]
    if damaged != text:
        with pytest.raises(BadRequest, match="cursor"):
            decode_cursor(damaged, b"")


async def test_entries_can_have_type_and_size_in_place_of_values(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/a?ttl=600", b'{"b": 1}', Content_Type="application/json")
    await http.ask("PUT", "/v1/kv/b", b"12345", Content_Type="text/plain")
    entries = (await http.ask("GET", "/v1/kv?values=about")).json["entries"]
    known = {entry.pop("key"): entry for entry in entries}
    assert known["a"].pop("expires_at")
    assert all(entry.pop("version") for entry in known.values())
    assert known == {
        "a": {"type": "object", "size": 7, "preview": '{"b":1}'},
        "b": {"type": "text/plain", "size": 5, "preview": "12345"},
    }


@pytest.mark.parametrize(
    ("content_type", "body", "kind", "preview"),
    [
        ("application/json", b'"two\\nlines"', "text", "two lines"),
        ("application/json", b"null", "null", "null"),
        ("application/json", b'{"$datetime":"2024-05-01T12:00:00Z"}', "time", ANY),
        ("text/plain", ("a" + "é" * 200).encode(), "text/plain", "a" + "é" * 79 + "…"),
        ("text/plain", b"", "text/plain", None),
        ("image/png", b"\x89PNG", "image/png", None),
        ("font/ttf", b"\0\1\0\0", "font/ttf", None),
    ],
)
async def test_size_and_preview_are_those_of_the_body(http, content_type, body, kind, preview):
    await http.ask("PUT", "/v1/kv/a", body, Content_Type=content_type)
    (entry,) = (await http.ask("GET", "/v1/kv?values=about")).json["entries"]
    size = len("two\nlines") if kind == "text" else len(body)
    assert (entry["type"], entry["size"], entry.get("preview")) == (kind, size, preview)


@pytest.mark.parametrize(
    ("dtype", "shape", "data", "preview"),
    [
        ("<f2", [], b"\x66\x2e", "float16, shape (): 0.1"),
        ("|b1", [2], b"\1\0", "bool, shape (2,): True, False"),
        ("<c8", [1], b"\0\0\x80\x3f" * 2, "complex64, shape (1,): (1+1j)"),
        ("|u1", [9], bytes(9), "uint8, shape (9,): 0, 0, 0, 0, 0, 0, 0, 0, …"),
        ("<i4", [0, 3], b"", "int32, shape (0, 3)"),
        ("<i4", [1], b"cut", "int32, shape (1,)"),
        ([["x", "<i2"]], [1], b"ab", "[['x', '<i2']], shape (1,)"),
    ],
)
async def test_an_array_is_described(http, dtype, shape, data, preview):
    body = dump_json({"dtype": dtype, "shape": shape, "data": data})
    await http.ask("PUT", "/v1/kv/a", body, Content_Type="application/json")
    (entry,) = (await http.ask("GET", "/v1/kv?values=about")).json["entries"]
    assert (entry["type"], entry["size"], entry["preview"]) == ("NumPy array", len(data), preview)


@pytest.mark.parametrize("wish", ["values=about", "skip_stopped=1", "values=about&ordered=1"])
async def test_keys_are_listed_although_a_slot_has_no_quorum(http: Harness, wish) -> None:
    for number in range(20):
        await http.ask("PUT", f"/v1/kv/{number}", b"1", Content_Type="application/json")
    lost = slot_of(b"7", 64)
    http.node.down = lambda: {"n2": "dead", "n3": "dead"}
    http.node.fail = lambda op: (
        Failed(Code.UNAVAILABLE, "no quorum") if isinstance(op, Scan) and op.slot == lost else None
    )
    names, skipped, cursor = set[str](), 0, ""
    while cursor is not None:
        query = f"{wish}&timeout=0.5&cursor={cursor}"
        page = (await http.ask("GET", f"/v1/kv?{query}")).json
        names |= {*page.get("keys", []), *(entry["key"] for entry in page.get("entries", []))}
        skipped, cursor = skipped + page.get("slots_skipped", 0), page["next"]
    assert skipped == 1
    assert names == {str(n) for n in range(20) if slot_of(b"%d" % n, 64) != lost}


@pytest.mark.parametrize("values", ["false", "true", "about"])
async def test_slots_that_are_late_are_asked_again_while_all_nodes_live(http, values):
    """Regression: a busy cluster said that there are no such keys."""
    await http.ask("PUT", "/v1/kv/late", b"1", Content_Type="application/json")
    late = set(range(1, 64, 2)) | {slot_of(b"late", 64)}
    is_busy = True

    def fail(op):
        if is_busy and isinstance(op, Scan) and op.slot in late:
            return Failed(Code.UNAVAILABLE, "no answer in time")
        return None

    http.node.fail = fail
    query = f"/v1/kv?prefix=la&values={values}"
    assert (await http.ask("GET", f"{query}&timeout=0.2")).json["next"], "it is not at the end"
    cursor, found = "", []
    while cursor is not None:
        answer = await http.ask("GET", f"{query}&timeout=0.2&cursor={cursor}")
        if answer.status == 503:
            is_busy = False
            continue
        page = answer.json
        assert "slots_skipped" not in page
        found += page.get("entries") or page.get("keys") or []
        cursor = page["next"]
    assert len(found) == 1


@pytest.mark.parametrize("bytes_max", [1, 1_000_000])
async def test_a_range_is_listed_page_by_page(bytes_max):
    keys = [f"{{t}}{number}" for number in range(9)]
    async with serving(FakeNode(SLOTS), HttpSettings(answer_bytes_max=bytes_max)) as http:
        await fill(http, keys)
        query = "prefix=%7Bt%7D&start=%7Bt%7D2&stop=%7Bt%7D7&limit=2&values=1"
        for more, wanted in (("", keys[2:7]), ("&reverse=1", keys[6:1:-1])):
            assert [k for page in await read_all_pages(http, query + more) for k in page] == wanted


@pytest.mark.parametrize("query", ["prefix=t&reverse=1", "prefix=%7Bt%7D&stop=5", "reverse=up"])
async def test_what_is_no_range_is_a_bad_parameter(http, query):
    answer = await http.ask("GET", f"/v1/kv?{query}")
    assert (answer.status, answer.json["type"].endswith("bad-parameter")) == (400, True)


async def test_ordered_pages_end_at_their_limit_or_size():
    async with serving(FakeNode(SLOTS), HttpSettings(answer_bytes_max=1_500)) as http:
        await fill(http, [*"edcba"], b'"%b"' % (b"x" * 1_000))
        assert await read_all_pages(http, "ordered=1&limit=3") == [[*"abc"], [*"de"]]
        assert await read_all_pages(http, "ordered=1&values=1") == [[*"ab"], [*"cd"], ["e"]]
        assert await read_all_pages(http, "ordered=1&reverse=1&start=b&stop=e") == [[*"dcb"]]
        assert (await http.ask("GET", "/v1/kv?ordered=1&prefix=a&start=b")).status == 400
