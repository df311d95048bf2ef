"""Gets and puts that arrive in one read are carried out together and answered one by one."""

import asyncio

import msgspec
import pytest

from kvstore.cluster.limits import KEY_BYTES_MAX
from kvstore.cluster.operations import Absent, Code, Done, Failed, Found, Get, Put
from kvstore.cluster.records import decode_record
from kvstore.node.routing.bulk_traffic import SLICE_BYTES
from kvstore.node.routing.router import Router
from kvstore.wire.protocol import Request
from tests.support.node_harness import running

pytestmark = pytest.mark.virtual_time


def raw(value):
    return msgspec.Raw(msgspec.msgpack.encode(value))


def request(number, op, *, client=1, timeout_ms=5_000, retry=False):
    return Request(number, client, number, retry, timeout_ms, 0, [op], [])


async def answers(wire, requests):
    """Send all in one write; return the result of each by the id of its request."""
    await wire.send(*requests)
    received = [await wire.receive() for _ in requests]
    return {answer.id: answer.results[0] for answer in received}


async def test_each_call_gets_its_own_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    submitted = []
    submit = Router.submit
    monkeypatch.setattr(
        Router, "submit", lambda *args: submitted.append(len(args[1])) or submit(*args)
    )
    async with running() as harness, harness.client() as wire:
        puts = {n: Put(b"k%d" % n, raw(n)) for n in range(1, 21)}
        done = await answers(wire, [request(n, op) for n, op in puts.items()])
        assert {type(result) for result in done.values()} == {Done}
        gets = {n: Get(b"k%d" % (n - 30)) for n in range(31, 56)}
        found = await answers(wire, [request(n, op) for n, op in gets.items()])
        assert submitted == [20], "gets need no router"
        for n, result in found.items():
            if n - 30 in puts:
                assert isinstance(result, Found)
                assert msgspec.msgpack.decode(decode_record(result.record).value) == n - 30
            else:
                assert result == Absent()
        assert harness.node.admission.requests == 0


async def test_one_bad_call_does_not_spoil_the_others() -> None:
    async with running() as harness, harness.client() as wire:
        ops = [Get(b"a"), Get(b"x" * (KEY_BYTES_MAX + 1)), Get(b"b")]
        results = await answers(wire, [request(n, op) for n, op in enumerate(ops, 1)])
        assert results[1] == results[3] == Absent()
        assert isinstance(results[2], Failed)
        assert results[2].code is Code.BAD_REQUEST


async def test_one_bad_call_in_the_process_does_not_spoil_the_others() -> None:
    async with running() as harness:
        keys = [b"a", b"x" * (KEY_BYTES_MAX + 1), b"b"]
        puts = [request(n, Put(key, raw(n))) for n, key in enumerate(keys)]
        done = await asyncio.gather(*map(harness.node.submit_together, puts))
        assert [type(answer.results[0]) for answer in done] == [Done, Failed, Done]


async def test_calls_in_the_process_get_large_values_too() -> None:
    """Together they would be too large for one answer."""
    async with running() as harness:
        keys, value = [b"%d" % n for n in range(12)], raw(bytes(SLICE_BYTES // 4))
        for number, key in enumerate(keys):
            await harness.node.submit(request(number, Put(key, value)))
        gets = [request(number, Get(key)) for number, key in enumerate(keys)]
        found = await asyncio.gather(*map(harness.node.submit_together, gets))
        assert {type(answer.results[0]) for answer in found} == {Found}


async def test_puts_of_several_clients_or_times_are_carried_out_too() -> None:
    async with running() as harness, harness.client() as wire:
        puts = [
            request(1, Put(b"a", raw(1))),
            request(2, Put(b"b", raw(1)), client=2),
            request(3, Put(b"c", raw(1)), timeout_ms=900),
        ]
        done = await answers(wire, puts)
        assert {type(result) for result in done.values()} == {Done}
