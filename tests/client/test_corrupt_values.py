"""Values that no client can decode; any program that speaks the protocol can store them.

They affect their own key only: all other keys can be read, and every way of reading names the
corrupt key.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec import Raw

import kvstore
from kvstore.cli.files.dump import dump
from kvstore.cli.output import ExitStatus
from kvstore.client.scanning.walk import UNREADABLE_MAX, WINDOW_KEYS
from kvstore.cluster.limits import VALUE_ITEMS_MAX
from kvstore.cluster.operations import Done, Put
from kvstore.errors import CorruptValue, PartialFailure
from tests.support.node_harness import HOST, VALUE, Harness, running

CORRUPT = {
    "k:items": b"\xdd" + (VALUE_ITEMS_MAX + 1).to_bytes(4, "big") + b"\xc0" * (VALUE_ITEMS_MAX + 1),
    "k:list as key": b"\x81\x90\x01",
    "k:no text": b"\xa1\xff",
}
DEEP = b"\x91" * 700 + b"\x01"
"""Python can decode it, but cannot encode it as JSON or MessagePack."""

GOOD = {f"k:{n}": "value" for n in range(20)}


@asynccontextmanager
async def node_with_values(values: dict[str, bytes]) -> AsyncIterator[Harness]:
    """Run a node with these values and some good ones."""
    async with running() as harness, harness.client() as wire:
        packed = values | dict.fromkeys(GOOD, VALUE)
        puts = [Put(key.encode(), Raw(value)) for key, value in packed.items()]
        results = await wire.ask(puts, timeout_ms=60_000)
        assert {type(result) for result in results} == {Done}
        yield harness


def assert_named(errors: dict[Any, kvstore.KVError]) -> None:
    assert set(errors) == set(CORRUPT)
    for key, error in errors.items():
        assert type(error) is CorruptValue
        assert repr(key) in str(error)
        assert error.__cause__ is None, "which would keep the record in memory"


async def test_a_scan_returns_all_other_keys_and_names_the_corrupt_ones_at_its_end() -> None:
    async with node_with_values(CORRUPT) as harness:
        url = f"kv://{HOST}:{harness.port}"
        async with kvstore.connect_async(url) as db:
            found: dict[Any, Any] = {}

            async def read() -> None:
                async for key, value in db.scan("k:"):
                    found.update({key: value})

            with pytest.raises(PartialFailure, match="the values of 3 keys cannot") as caught:
                await read()
            assert_named(caught.value.errors)
            assert found == GOOD
            assert len([key async for key, _ in db.scan("k:1")]) == 11

        def blocking() -> dict[Any, Any]:
            found: dict[Any, Any] = {}
            with kvstore.connect(url) as db, pytest.raises(PartialFailure) as caught:
                found.update(db.scan("k:"))
            assert_named(caught.value.errors)
            return found

        assert await asyncio.to_thread(blocking) == GOOD


async def test_a_partial_page_leaves_corrupt_values_out_and_any_other_page_fails() -> None:
    async with (
        node_with_values(CORRUPT) as harness,
        kvstore.connect_async(f"kv://{HOST}:{harness.port}") as db,
    ):
        with pytest.raises(CorruptValue, match=r"key 'k:.*replace or delete it"):
            await db.scan_page("k:")
        page = await db.scan_page("k:", partial=True)
        entries = zip(page.keys, page.entries, strict=True)
        assert {key: entry.value for key, entry in entries} == GOOD
        assert_named(dict(page.errors))
        assert len((await db.scan_page("k:", values=False)).keys) == len(GOOD | CORRUPT)


async def test_a_dump_leaves_corrupt_values_out_and_names_them(tmp_path: Path) -> None:
    async with node_with_values(CORRUPT) as harness:
        file = tmp_path / "all.jsonl"
        arguments = ["--url", f"kv://{HOST}:{harness.port}", str(file), "--prefix", "k:"]
        result = await asyncio.to_thread(CliRunner().invoke, dump, arguments, standalone_mode=False)
    assert result.return_value == ExitStatus.USAGE
    left_out = [line for line in result.stderr.splitlines() if "left out" in line]
    assert len(left_out) == len(CORRUPT)
    assert all(any(repr(key) in line for line in left_out) for key in CORRUPT)
    assert {json.loads(line)["key"] for line in file.read_text().splitlines()} == set(GOOD)


@pytest.mark.long
async def test_a_scan_ends_early_after_too_many_corrupt_values() -> None:
    bad = {f"k:bad{n}": b"\xa1\xff" for n in range(WINDOW_KEYS + 1_000)}
    async with (
        node_with_values(bad) as harness,
        kvstore.connect_async(f"kv://{HOST}:{harness.port}") as db,
    ):
        with pytest.raises(PartialFailure, match="ended early") as caught:
            _ = [key async for key, _ in db.scan("k:")]
        assert UNREADABLE_MAX <= len(caught.value.errors) < len(bad)


@pytest.mark.parametrize("accept", ["application/json", "application/msgpack"])
async def test_a_listing_has_a_problem_in_place_of_a_corrupt_value(accept: str) -> None:
    async with node_with_values(CORRUPT | {"k:deep": DEEP}) as harness:
        target = "/v1/kv?values=1&prefix=k:"
        status, body = await ask(harness, f"GET {target} HTTP/1.1\r\nAccept: {accept}")
        assert status == 200, body
        if accept == "application/msgpack":
            return
        entries = {entry.pop("key"): entry for entry in json.loads(body)["entries"]}
        assert set(entries) == set(GOOD) | set(CORRUPT) | {"k:deep"}
        for key, entry in entries.items():
            if key in GOOD:
                assert entry["value"] == "value"
                continue
            assert set(entry) == {"problem"}
            assert entry["problem"]["type"] == "/problems/corrupt-value"
            assert repr(key) in entry["problem"]["detail"]


async def test_a_batch_reports_a_corrupt_value_for_its_operation_only() -> None:
    async with node_with_values({"k:deep": DEEP}) as harness:
        body = json.dumps([{"op": "get", "key": "k:deep"}, {"op": "get", "key": "k:1"}])
        status, answer = await ask(
            harness,
            "POST /v1/batch HTTP/1.1\r\nContent-Type: application/json\r\n"
            f"Content-Length: {len(body)}",
            body,
        )
        assert status == 200, answer
        assert [result["status"] for result in json.loads(answer)["results"]] == [500, 200]


async def ask(harness: Harness, head: str, body: str = "") -> tuple[int, bytes]:
    """Send one HTTP request."""
    reader, writer = await asyncio.open_connection(HOST, harness.http_port)
    writer.write(f"{head}\r\nHost: localhost\r\nConnection: close\r\n\r\n{body}".encode())
    answer = await reader.read()
    writer.close()
    answered, _, content = answer.partition(b"\r\n\r\n")
    return int(answered.split(b" ")[1]), content
