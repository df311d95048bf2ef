"""Which uploads may be slow, and how long the node waits for the body of a refused one."""

import asyncio

import pytest

from kvstore.cluster.large_values import PART_BYTES, RENEW_AFTER_MS
from kvstore.cluster.operations import Code, Failed
from kvstore.http import HttpSettings
from kvstore.http.problems import ProblemError
from tests.support.http_harness import serving
from tests.support.node_harness import running

pytestmark = pytest.mark.virtual_time

SETTINGS = HttpSettings(body_s_max=1, linger_s_max=0.2)


async def send_slowly(connection, head, body, pieces=4, pause_s=0.6):
    await connection.send(
        f"{head}\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n".encode()
    )
    size = -(-len(body) // pieces)
    for at in range(0, len(body), size):
        await asyncio.sleep(pause_s)
        await connection.send(body[at : at + size])


@pytest.mark.parametrize("size", [8, 100_000, PART_BYTES])
async def test_a_steady_raw_upload_has_no_deadline_and_reserves_no_memory(size):
    async with serving(settings=SETTINGS) as http, http.connect() as connection:
        sending = asyncio.create_task(send_slowly(connection, "PUT /v1/kv/k HTTP/1.1", bytes(size)))
        await asyncio.wait([sending], timeout=1)
        assert not http.app.context.bodies
        await sending
        assert (await connection.answer()).status == 201
        assert (await http.ask("GET", "/v1/kv/k")).body == bytes(size)


@pytest.mark.long
async def test_a_large_upload_does_not_expire_while_one_window_arrives(monkeypatch):
    monkeypatch.setattr("kvstore.cluster.large_values.ABANDONED_AFTER_MS", 2 * RENEW_AFTER_MS)
    body = bytes(3 * PART_BYTES)
    async with running() as real, serving(view=real.node) as http, http.connect() as connection:
        await send_slowly(connection, "PUT /v1/kv/k HTTP/1.1", body, pieces=8, pause_s=25)
        assert (await connection.answer()).status == 201
        assert (await http.ask("GET", "/v1/kv/k")).body == body


@pytest.mark.parametrize("size", [8, 100_000])
@pytest.mark.parametrize("line", ["PUT /v1/kv/k HTTP/1.1", "POST /v1/batch HTTP/1.1"])
async def test_json_keeps_its_deadline(line, size):
    async with serving(settings=SETTINGS) as http, http.connect() as connection:
        head = f"{line}\r\nContent-Type: application/json"
        await send_slowly(connection, head, b"[]".ljust(size), pieces=2)
        assert (await connection.answer()).problem == "slow-request"


async def test_a_pause_ends_a_raw_upload():
    async with serving(settings=SETTINGS) as http, http.connect() as connection:
        await connection.send(
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 99999\r\n\r\nx"
        )
        assert (await connection.answer()).problem == "slow-request"
        assert await connection.ended()


@pytest.mark.parametrize(
    ("header", "size", "status"),
    [
        ("If-None-Match: *", 4 * PART_BYTES, 412),
        ("Content-Type: application/json", 2 * PART_BYTES, 413),
    ],
)
async def test_a_client_that_reads_last_learns_why_its_upload_was_refused(header, size, status):
    async with serving(settings=SETTINGS) as http, http.connect() as connection:
        await http.ask("PUT", "/v1/kv/k", b"first")
        await send_slowly(connection, f"PUT /v1/kv/k HTTP/1.1\r\n{header}", bytes(size), pieces=8)
        assert (await connection.answer()).status == status


@pytest.mark.parametrize("status", [401, 429])
async def test_an_unknown_caller_or_an_overload_gets_only_a_short_time(status, monkeypatch):
    def refuse(*_):
        raise ProblemError("unauthenticated", "The token is wrong.")

    async with serving(settings=SETTINGS) as http, http.connect() as connection:
        if status == 401:
            monkeypatch.setattr("kvstore.http.app.identify", refuse)
        else:
            http.node.overload = lambda _: Failed(Code.OVERLOADED, "busy")
        head = "PUT /v1/kv/k HTTP/1.1\r\nAuthorization: Basic x"
        with pytest.raises(ConnectionError):
            await send_slowly(connection, head, bytes(100_000), pieces=8)
        assert sum(http.metrics.refusals.values()) == 1
