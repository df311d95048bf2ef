"""Listings and batches share a memory budget, and those that wait or stall block no others."""

import asyncio
import json
from contextlib import AsyncExitStack
from math import inf

import pytest

from kvstore.cluster.operations import Code, Failed
from kvstore.cluster.placement.slots import slot_of
from kvstore.http import HttpSettings, spool
from kvstore.http.forms import JSON, MSGPACK, dump, dump_list
from kvstore.http.listing import VALUES_RESERVATION_BYTES
from kvstore.node.routing.router import slot_for
from kvstore.security.access import EVERYTHING
from tests.support.fake_node import FakeNode, SlowNode
from tests.support.http_harness import serving
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

TWO_RESERVATIONS = HttpSettings(reserved_bytes_max=2 * VALUES_RESERVATION_BYTES)


def listing(http, tag, timeout=30, more=""):
    return http.ask("GET", f"/v1/kv?prefix=%7B{tag}%7D&values=1&timeout={timeout}{more}")


def batch(http, operations, timeout=30, **headers):
    body = json.dumps(operations).encode()
    target = f"/v1/batch?timeout={timeout}"
    return http.ask("POST", target, body, Content_Type="application/json", **headers)


def gets(tag):
    return [{"op": "get", "key": f"{{{tag}}}{number}"} for number in range(10)]


def reading(http, tag, timeout=30):
    return batch(http, gets(tag), timeout)


def snapshot(http, tag, timeout=30):
    return batch(http, {"atomic": True, "operations": gets(tag)[:1] + gets(tag)[2:]}, timeout)


def writing(http, tag, timeout=30):
    return batch(http, [{"op": "put", "key": f"{{{tag}}}w", "value": "x" * 20_000}], timeout)


each_request = pytest.mark.parametrize("ask", [listing, reading, snapshot, writing])


class StoppedSlotNode(FakeNode):
    """Requests for the slot of ``{stopped}`` wait until it `serves`, or their time is over."""

    def __init__(self):
        super().__init__()
        self.serves = asyncio.Event()
        self.slot = slot_of(b"{stopped}", self.slot_count)
        self.fail = lambda op: Failed(Code.UNAVAILABLE, "no quorum") if self.waits(op) else None

    def waits(self, op):
        return not self.serves.is_set() and slot_for(op, self.slot_count) == self.slot

    async def submit(self, request, access=EVERYTHING, lower_answer_limit=0):
        if any(map(self.waits, request.ops)):
            serving = asyncio.ensure_future(self.serves.wait())
            try:
                await asyncio.wait([serving], timeout=request.timeout_ms / 1_000)
            finally:
                serving.cancel()
        return await super().submit(request, access)


@pytest.mark.parametrize("ask", [listing, snapshot])
async def test_requests_beyond_the_budget_wait_and_get_429_before_their_deadline(ask):
    node = SlowNode()
    async with serving(node, TWO_RESERVATIONS) as http:
        reservations = http.app.context.reservations
        waiting = [asyncio.create_task(ask(http, "a")) for _ in range(3)]
        await until(lambda: reservations.requests == 3, "all have arrived")
        assert (await ask(http, "a", timeout=0.1)).problem == "overloaded"
        assert len(reservations._running) == 2
        node.go_on.set()
        assert [(await each).status for each in waiting] == [200] * 3
        assert reservations.has_room(VALUES_RESERVATION_BYTES)


async def test_batches_without_gets_reserve_memory_only_for_their_bodies():
    node = SlowNode()
    async with serving(node, TWO_RESERVATIONS) as http:
        reservations = http.app.context.reservations
        waiting = [asyncio.create_task(writing(http, "a")) for _ in range(30)]
        await until(lambda: len(reservations._running) == 30, "all run at once")
        node.go_on.set()
        assert [(await each).status for each in waiting] == [200] * 30
        assert reservations.has_room(2 * VALUES_RESERVATION_BYTES)


async def test_short_batches_of_gets_begin_with_small_reservations_when_memory_is_scarce():
    node = SlowNode()
    async with serving(node, TWO_RESERVATIONS) as http:
        reservations = http.app.context.reservations
        waiting = [asyncio.create_task(reading(http, "a")) for _ in range(8)]
        await until(lambda: reservations.requests == 8, "all have arrived")
        running_reservations = len(reservations._running)
        late = await reading(http, "a", timeout=0.1)
        node.go_on.set()
        assert (running_reservations, late.problem) == (6, "overloaded")
        assert [(await each).status for each in waiting] == [200] * 8


@pytest.mark.parametrize("gets_a_reservation", [True, False])
async def test_a_batch_that_overflows_its_small_reservation_repeats_only_its_gets(
    monkeypatch, gets_a_reservation
):
    monkeypatch.setattr("kvstore.http.batch.TRIAL_ANSWER_BYTES", 1_000)
    async with running() as site, serving(view=site.node, settings=TWO_RESERVATIONS) as http:
        await batch(http, [each | {"op": "put", "value": "x" * 600} for each in gets("a")])
        reservations = http.app.context.reservations
        others_end = asyncio.Event()
        others = [
            asyncio.create_task(reservations.run(lambda _: others_end.wait(), 10 << 20, inf))
            for _ in range(2)
        ]
        await until(lambda: reservations.requests == 2, "no room is left for a full reservation")
        asking = asyncio.create_task(batch(http, [*gets("a"), {"op": "incr", "key": "n"}], 5))
        await until(lambda: reservations._queue, "the gets wait for a full reservation")
        if not gets_a_reservation:
            await asking
        others_end.set()
        await asyncio.gather(*others)
        *read, counted = json.loads((await asking).body)["results"]
        assert (counted["status"], counted["value"]) == (200, 1)
        expected = (200, "x" * 600) if gets_a_reservation else (429, None)
        assert [(each["status"], each.get("value")) for each in read] == [expected] * 10


async def test_gets_are_not_repeated_after_their_batch_has_deleted_their_keys(monkeypatch):
    monkeypatch.setattr("kvstore.http.batch.TRIAL_ANSWER_BYTES", 1_000)
    async with running() as site, serving(view=site.node, settings=TWO_RESERVATIONS) as http:

        async def take(tag):
            answer = await batch(http, gets(tag) + [each | {"op": "delete"} for each in gets(tag)])
            return [each.get("value") for each in json.loads(answer.body)["results"][:10]]

        for tag in "abcdef":
            await batch(http, [each | {"op": "put", "value": "x" * 600} for each in gets(tag)])
        assert await asyncio.gather(*map(take, "abcdef")) == [["x" * 600] * 10] * 6


async def test_callers_that_leave_give_up_their_reservations():
    async with serving(SlowNode(), TWO_RESERVATIONS) as http:
        reservations = http.app.context.reservations
        waiting = [asyncio.create_task(listing(http, "a")) for _ in range(3)]
        await until(lambda: reservations.requests == 3, "all have arrived")
        for each in waiting:
            each.cancel()
        await until(lambda: not reservations.requests, "all have left")
        assert reservations.has_room(VALUES_RESERVATION_BYTES)


@each_request
async def test_requests_for_a_stopped_slot_block_no_others_and_end_when_it_serves(ask):
    node = StoppedSlotNode()
    async with serving(node, TWO_RESERVATIONS) as http:
        waiting = [asyncio.create_task(ask(http, "stopped")) for _ in range(8)]
        await until(lambda: http.app.context.reservations.requests == 8, "all have arrived")
        assert (await ask(http, "healthy", timeout=3)).status == 200
        assert not any(each.done() for each in waiting)
        node.serves.set()
        for each in waiting:
            answer = await each
            assert answer.status == 200
            assert b"unavailable" not in answer.body


async def test_batches_that_have_waited_for_a_stopped_slot_still_serve_their_other_keys():
    async with serving(StoppedSlotNode(), TWO_RESERVATIONS) as http:
        operations = [*gets("stopped"), {"op": "incr", "key": "{healthy}n"}]
        answers = await asyncio.gather(*[batch(http, operations, timeout=5) for _ in range(8)])
        results = [answer.json["results"] for answer in answers]
        assert {each["status"] for result in results for each in result[:-1]} == {503}
        assert sorted(result[-1]["value"] for result in results) == [*range(1, 9)]


@pytest.mark.parametrize("ordered", [0, 1])
async def test_listings_of_a_slot_that_stays_stopped_say_so(ordered):
    async with serving(StoppedSlotNode(), TWO_RESERVATIONS) as http:
        asked = [listing(http, "stopped", 5, f"&ordered={ordered}") for _ in range(8)]
        assert {answer.problem for answer in await asyncio.gather(*asked)} == {"unavailable"}


async def test_the_repeat_of_a_write_with_an_unknown_outcome_needs_no_reservation():
    node = StoppedSlotNode()
    async with serving(node, TWO_RESERVATIONS) as http:
        operations = [{"op": "put", "key": "{healthy}w", "value": "x" * 20_000}]
        stopped = node.fail
        node.fail = lambda _: Failed(Code.UNKNOWN, "lost")
        (unknown,) = (await batch(http, operations, 0.1)).json["results"]
        node.fail = stopped
        holders = asyncio.gather(listing(http, "stopped"), listing(http, "stopped"))
        await until(lambda: http.app.context.reservations.requests == 2, "the budget is used up")
        answer = await batch(http, operations, 0.1, Idempotency_Key=unknown["operation_id"])
        assert answer.json["results"][0]["status"] == 200
        node.serves.set()
        await holders


async def test_a_client_that_neither_sends_nor_reads_holds_no_reservation():
    async with serving(settings=TWO_RESERVATIONS) as http, AsyncExitStack() as stack:
        for number in range(3):
            await http.ask("PUT", f"/v1/kv/%7Ba%7D{number}", bytes(1_000_000))
        for _ in range(2):
            reader = await stack.enter_async_context(http.connect())
            await reader.send(b"GET /v1/kv?values=1 HTTP/1.1\r\nHost: localhost\r\n\r\n" * 4)
        sender = await stack.enter_async_context(http.connect())
        await sender.send(
            b"POST /v1/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            b"Content-Length: 100000\r\n\r\n["
        )
        connections = http.runner._connections
        await until(lambda: sum(each.writing_paused for each in connections) == 2, "both wait")
        assert not http.app.context.reservations.requests
        assert (await listing(http, "b", timeout=0.1)).status == 200


async def test_large_responses_are_refused_while_unread_ones_cannot_go_to_the_disk(monkeypatch):
    monkeypatch.setattr(spool, "EXCESS_BYTES_MAX", -1)
    async with serving(settings=HttpSettings(spool_memory_bytes_max=0)) as http:
        await http.ask("PUT", "/v1/kv/%7Ba%7D0", bytes(300_000))
        assert (await listing(http, "a")).problem == "overloaded"
        assert (await reading(http, "a")).problem == "overloaded"
        assert (await listing(http, "b")).status == 200
        assert (await batch(http, [*gets("a"), {"op": "incr", "key": "n"}])).status == 200


@pytest.mark.parametrize("form", [JSON, MSGPACK])
@pytest.mark.parametrize("count", [0, 1, 20])
def test_a_large_response_is_the_same_although_it_is_encoded_item_by_item(form, count):
    items = [{"key": "[]", "value": [[], b"\x90", number]} for number in range(count)]
    others = {"next": "[]"}
    whole = dump(form, {"entries": items, **others})
    assert dump_list(form, "entries", iter(items), 4_000_000, others) == whole
