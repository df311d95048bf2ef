"""Values over 1 MiB over HTTP, against a real node."""

import os
from base64 import b64encode
from collections.abc import AsyncIterator, Iterator
from hashlib import sha256
from io import BytesIO

import aiohttp
import pytest

from kvstore.client.large_values.uploads import Upload
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import OutcomeUnknown
from tests.support.node_harness import running
from tests.support.openapi_schemas import schema_of

pytestmark = pytest.mark.virtual_time

SIZE = 9 * PART_BYTES + 4_321
DATA = os.urandom(SIZE)
DIGEST = f"sha-256=:{b64encode(sha256(DATA).digest()).decode()}:"
KEY = "/v1/kv/models%2Fllama"


@pytest.fixture
async def http() -> AsyncIterator[aiohttp.ClientSession]:
    async with (
        running() as node,
        aiohttp.ClientSession(f"http://127.0.0.1:{node.http_port}") as session,
    ):
        yield session


async def in_pieces(data: bytes = DATA) -> AsyncIterator[bytes]:
    for at in range(0, len(data), 300_001):
        yield data[at : at + 300_001]


async def test_a_body_of_any_length_goes_both_ways(http: aiohttp.ClientSession) -> None:
    async with http.put(KEY, data=BytesIO(DATA), headers={"Content-Type": "model/x"}) as put:
        assert put.status == 201
    async with http.put(KEY, data=in_pieces(), headers={"Content-Digest": DIGEST}) as chunked:
        assert chunked.status == 200
        etag = chunked.headers["ETag"]
        assert etag != put.headers["ETag"]
    async with http.get(KEY) as got:
        assert await got.read() == DATA
        assert (got.headers["ETag"], got.headers["Repr-Digest"]) == (etag, DIGEST)
    async with http.head(KEY) as head:
        assert head.headers["Content-Length"] == str(SIZE)
        assert (head.headers["ETag"], head.headers["Repr-Digest"]) == (etag, DIGEST)


async def test_a_range_is_sent_while_the_value_is_the_same(http: aiohttp.ClientSession) -> None:
    async with http.put(KEY, data=BytesIO(DATA)) as put:
        etag = put.headers["ETag"]
    begin = 2 * PART_BYTES - 5
    wanted = {"Range": f"bytes={begin}-", "If-Range": etag}
    async with http.get(KEY, headers=wanted) as part:
        assert part.status == 206
        assert part.headers["Content-Range"] == f"bytes {begin}-{SIZE - 1}/{SIZE}"
        assert await part.read() == DATA[begin:]
    async with http.get(KEY, headers={"Range": f"bytes={SIZE}-"}) as beyond:
        assert beyond.status == 416
    async with http.put(KEY, data=BytesIO(DATA[1:])):
        pass
    async with http.get(KEY, headers=wanted) as whole:
        assert whole.status == 200
        assert await whole.read() == DATA[1:]


async def test_conditions_hold_for_long_bodies(http: aiohttp.ClientSession) -> None:
    async with http.put(KEY, data=BytesIO(DATA), headers={"If-None-Match": "*"}) as new:
        assert new.status == 201
    async with http.put(KEY, data=BytesIO(DATA), headers={"If-None-Match": "*"}) as old:
        assert old.status == 412
    async with http.put(KEY, data=BytesIO(DATA), headers={"If-Match": '"1.2.3"'}) as wrong:
        assert wrong.status == 412
    tags = {"If-Match": f'"1.2.3", {new.headers["ETag"]}'}
    async with http.put(KEY, data=BytesIO(DATA[1:]), headers=tags) as right:
        assert right.status == 200


async def test_an_incomplete_or_damaged_upload_stores_nothing(http: aiohttp.ClientSession) -> None:
    async with http.put(KEY, data=BytesIO(DATA[1:]), headers={"Content-Digest": DIGEST}) as damaged:
        assert damaged.status == 400

    async def broken() -> AsyncIterator[bytes]:
        yield DATA[:-1]
        raise ZeroDivisionError

    with pytest.raises((ZeroDivisionError, aiohttp.ClientError)):
        await http.put(KEY, data=broken())
    async with http.get(KEY) as nothing:
        assert nothing.status == 404


async def test_a_long_body_can_keep_the_time_to_live(http: aiohttp.ClientSession) -> None:
    async with http.put(f"{KEY}?ttl=1000", data=b"small") as put:
        assert put.status == 201
    async with http.head(KEY) as head:
        expires = head.headers["X-KV-Expires-At"]
    async with http.put(f"{KEY}?ttl=keep", data=BytesIO(DATA)) as put:
        assert put.status == 200
    async with http.head(KEY) as head:
        assert head.headers["X-KV-Expires-At"] == expires
        assert head.headers["Content-Length"] == str(SIZE)


async def test_an_unknown_outcome_is_not_settled_with_a_key_that_is_refused(
    http: aiohttp.ClientSession, monkeypatch: pytest.MonkeyPatch
) -> None:
    def publish(*_: object) -> Iterator[None]:
        raise OutcomeUnknown("repeat it with operation_id='1'", "1")
        yield

    monkeypatch.setattr(Upload, "publish", publish)
    async with http.put(KEY, data=BytesIO(DATA)) as put:
        assert put.status == 504
        problem = await put.json(content_type=None)
    assert "operation_id" not in str(problem)
    assert "Idempotency-Key" not in problem["detail"]
    assert "If-Match" in problem["detail"]


async def test_listings_show_the_size(http: aiohttp.ClientSession) -> None:
    async with http.put(KEY, data=BytesIO(DATA)):
        pass
    async with http.get("/v1/kv?prefix=models&values=1") as page:
        (entry,) = (await page.json())["entries"]
    assert (entry["key"], entry["size"]) == ("models/llama", SIZE)
    assert "value" not in entry
    schema_of("Entry").validate(entry)
    async with http.post("/v1/batch", json=[{"op": "get", "key": "models/llama"}]) as batch:
        assert (await batch.json())["results"][0]["size"] == SIZE
