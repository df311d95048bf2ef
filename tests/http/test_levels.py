"""`GET /v1/kv?separator=`."""

from urllib.parse import quote

import pytest

from tests.support.fake_node import FakeNode
from tests.support.http_harness import serving

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def http():
    async with serving(FakeNode(4)) as harness:
        for key in (b"a/", b"a/b/1", b"a/b/2", b"a/c", b"a/\xff/1", b"b"):
            await harness.ask("PUT", f"/v1/kv/{quote(key, safe='')}", b"1")
        yield harness


async def test_keys_and_groups_share_the_limit_and_the_cursor(http):
    path = "/v1/kv?prefix=a/&separator=/&limit=2"
    first = (await http.ask("GET", path)).json
    assert (first["keys"], first["groups"]) == (["a/"], ["a/b/"])
    last = (await http.ask("GET", f"{path}&cursor={first['next']}")).json
    assert last == {"keys": ["a/c"], "groups": [{"$bytes": "YS//Lw=="}], "next": None}
    other = await http.ask("GET", f"/v1/kv?prefix=a/&separator=:&cursor={first['next']}")
    assert other.status == 400
    assert "the cursor belongs to another" in other.json["detail"]


@pytest.mark.parametrize("rest", ["", "/&values=1", "/&ordered=1&start=a", "/&reverse=1"])
async def test_an_empty_separator_values_and_ranges_are_refused(http, rest):
    answer = await http.ask("GET", f"/v1/kv?separator={rest}")
    assert answer.status == 400
    assert "separator" in answer.json["detail"]
