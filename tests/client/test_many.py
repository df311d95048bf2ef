"""Calls with many keys: their requests, and the result of each key."""

from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw

import kvstore
from kvstore.client import flows, many
from kvstore.client.core import ClientCore
from kvstore.client.exchange import (
    Exchange,
    Flow,
    Pause,
    Reply,
    Step,
    TimedOut,
)
from kvstore.client.operation_id import OF_MANY, OperationId
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.limits import REQUEST_OPERATIONS_MAX, VALUE_BYTES_MAX
from kvstore.cluster.operations import (
    Absent,
    Atomic,
    Code,
    Conflict,
    Delete,
    Deleted,
    Done,
    Failed,
    Found,
    Get,
    Put,
    Result,
)
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import encode_record
from kvstore.errors import (
    BadRequest,
    OutcomeUnknown,
    PartialFailure,
    ValueTooLarge,
    VersionConflict,
)
from kvstore.wire.protocol import Request, Response, RouteQuery
from tests.support.client_bench import NEWER, NODES, REFUSED, UNKNOWN, Bench, table


@pytest.fixture
def bench() -> Bench:
    return Bench()


WRITES: dict[str, Callable[[ClientCore, Any], Flow[Any]]] = {
    "put": lambda core, value: flows.put(core, 5, "city:1", value),
    "batch": lambda core, value: flows.batch(core, 5, {"city:1": value}),
    "put_many": lambda core, value: many.put_many(core, 5, {"city:1": value}),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES.keys())
def test_an_error_about_a_value_names_its_key(
    bench: Bench, write: Callable[[ClientCore, Any], Flow[Any]]
) -> None:
    for value, kind in (({1}, BadRequest), ("x" * VALUE_BYTES_MAX, ValueTooLarge)):
        with pytest.raises(kind, match=r"^key 'city:1': .*; nothing was written$") as caught:
            next(write(bench.core, value))
        assert type(caught.value) is kind


def test_pairs_in_place_of_a_dict_are_refused(bench):
    with pytest.raises(BadRequest, match="items must be a dict of keys and values, not a list"):
        next(many.put_many(bench.core, 5, [("a", 1)]))


def test_a_batch_of_keys_is_one_request_per_node(bench: Bench) -> None:
    keys = list({slot_of(b"key-%d" % i): f"key-{i}" for i in range(300)}.values())
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, 1))
    step = next(flow)
    assert isinstance(step, Exchange)
    assert sorted(send.address for send in step.sends) == NODES
    ids: set[int] = set()
    for send in step.sends:
        assert isinstance(send.frame, Request)
        for offset, op in enumerate(send.frame.ops):
            assert isinstance(op, Put)
            assert NODES[slot_of(op.key) % 3] == send.address
            ids.add(send.frame.number + offset)
    assert len(ids) == len(keys)
    flow.close()


def test_only_the_failed_keys_of_a_batch_are_sent_again(bench: Bench) -> None:
    keys = [key for key in (f"key-{i}" for i in range(60)) if slot_of(key.encode()) % 3 == 0][:5]
    done = Done(NEWER)
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, 1))
    bench.run(flow, [done, REFUSED, REFUSED, done, REFUSED], [done, done], done)
    whole, pair, single = bench.requests()
    assert (pair.number, len(pair.ops)) == (whole.number + 1, 2)
    assert (single.number, len(single.ops)) == (whole.number + 4, 1)
    assert not pair.retry, "nothing was written"
    assert pair.ops == whole.ops[1:3]


def test_a_slot_without_a_quorum_fails_only_its_own_keys_of_a_request(bench: Bench) -> None:
    keys = [key for key in map(str, range(60)) if slot_of(key.encode()) % 3 == 0]
    flow = many.get_many(bench.core, bench.time + 20, keys, "linearizable")

    def replies(step: Step) -> list[Reply]:
        """Reply like a node that waits for the slot's quorum until its timeout."""
        if isinstance(step, Pause):
            bench.time += step.seconds
            return []
        (send,) = [send for send in step.sends if isinstance(send.frame, Request)]
        assert isinstance(send.frame, Request)
        at = bench.time + send.frame.timeout_ms / 1_000 + 0.1
        bench.time = min(at, step.deadline)
        refused = Get(keys[0].encode())
        results: list[Result] = [REFUSED if op == refused else Absent() for op in send.frame.ops]
        answer = Response(send.frame.id, results, {})
        reply = answer if at <= step.deadline else TimedOut("silent")
        return [reply if sent is send else table(sent.frame.id) for sent in step.sends]

    def drive() -> None:
        step = next(flow)
        while True:
            step = flow.send(replies(step))

    with pytest.raises(PartialFailure, match="no quorum") as caught:
        drive()
    assert list(caught.value.errors) == keys[:1]


def test_a_partial_failure_names_each_key(bench: Bench) -> None:
    keys = [key for key in (f"key-{i}" for i in range(60)) if slot_of(key.encode()) % 3 == 0][:3]
    bad = Failed(Code.TOO_LARGE, "too large")
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, 1))
    with pytest.raises(PartialFailure) as caught:
        bench.run(flow, [Done(NEWER), bad, Done(NEWER)])
    assert list(caught.value.errors) == [keys[1]]
    assert isinstance(caught.value.errors[keys[1]], ValueTooLarge)
    deletion = many.delete_many(bench.core, bench.time + 5, keys)
    with pytest.raises(PartialFailure):
        bench.run(deletion, [Deleted(NEWER, True), bad, Deleted(NEWER, False)])


def test_a_bad_key_of_a_large_value_is_refused_before_anything_is_written(bench: Bench) -> None:
    flow = many.put_many(bench.core, bench.time + 5, {"small": 1, "": bytes(PART_BYTES + 1)})
    with pytest.raises(BadRequest, match="key is empty"):
        next(flow)


def test_large_batches_are_cut(bench: Bench) -> None:
    value = b"x" * 1_000_000
    keys = [f"{{tag}}{i}" for i in range(20)]
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, value))
    done = Done(NEWER)
    bench.run(flow, *[[done]] * 20)
    assert [len(request.ops) for request in bench.requests()] == [1] * 20


@pytest.mark.parametrize("works", [True, False])
@pytest.mark.parametrize(
    "call",
    [
        lambda core, until, keys: many.put_many(core, until, dict.fromkeys(keys, 1)),
        lambda core, until, keys: many.get_many(core, until, keys, "linearizable"),
        many.delete_many,
    ],
    ids=["put", "get", "delete"],
)
def test_the_time_of_a_call_is_for_each_piece_until_one_fails(bench, monkeypatch, call, works):
    for name in ("PIECE_KEYS_MAX", "REQUEST_OPERATIONS_MAX"):
        monkeypatch.setattr(many, name, 10)
    results = {Put: Done(NEWER), Atomic: Done(NEWER), Get: Absent(), Delete: Deleted(NEWER, True)}

    def reply(send, step, _):
        if isinstance(send.frame, RouteQuery):
            return table(send.frame.id)
        bench.time = min(step.deadline, bench.time + 1)
        if works:
            return Response(send.frame.id, [results[type(op)] for op in send.frame.ops], {})
        return TimedOut("silent")

    monkeypatch.setattr(bench, "reply", reply)
    begun = bench.time
    flow = call(bench.core, begun + 5, [f"key-{i}" for i in range(400)])
    with nullcontext() if works else pytest.raises(PartialFailure, match="400 of 400 keys"):
        bench.run(flow)
    assert (bench.time > begun + 10) == works


def test_puts_to_the_same_slot_are_combined_into_one_operation(bench: Bench) -> None:
    keys = ["{k}a", "{k}b", "{k}c"]
    bench.run(many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, 1)), Done(NEWER))
    (request,) = bench.requests()
    (op,) = request.ops
    assert isinstance(op, Atomic)
    assert [write.key.decode() for write in op.writes] == keys
    assert bench.core.table.positions[slot_of(b"k")] == NEWER


def test_each_key_may_have_a_time_to_live_of_its_own(bench: Bench) -> None:
    items = dict.fromkeys(["{k}a", "{k}b", "{k}c"], 1)
    flow = many.put_many(bench.core, bench.time + 5, items, ttl={"{k}a": 1, "{k}b": 0.5})
    bench.run(flow, Done(NEWER))
    (request,) = bench.requests()
    (op,) = request.ops
    assert isinstance(op, Atomic)
    assert [write.ttl_ms for write in op.writes if isinstance(write, Put)] == [1_000, 500, 0]
    with pytest.raises(BadRequest, match=r"'\{k\}b': ttl must be"):
        next(many.put_many(bench.core, 5, items, ttl={"{k}b": -1}))


def test_an_error_for_a_combined_put_is_reported_for_each_key(bench: Bench) -> None:
    keys = ["{k}a", "{k}b"]
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(keys, 1))
    with pytest.raises(PartialFailure, match="2 of 2 keys") as caught:
        bench.run(flow, Failed(Code.TOO_LARGE, "too large"))
    assert list(caught.value.errors) == keys


def test_keys_of_a_combined_put_are_settled_one_by_one(bench: Bench) -> None:
    """If the first key were put under the common id, the other keys would count as done."""
    flow = many.put_many(bench.core, bench.time + 5, dict.fromkeys(["{k}a", "{k}b"], 1))
    with pytest.raises(PartialFailure) as caught:
        bench.run(flow, *[UNKNOWN] * 5)
    together = bench.requests()[0]
    (id_,) = {getattr(error, "operation_id", "") for error in caught.value.errors.values()}

    def put(key: str, *script: Any) -> list[Request]:
        bench.sent.clear()
        bench.run(flows.put(bench.core, bench.time + 5, key, 1, operation_id=id_), *script)
        return bench.requests()

    asked, anew = put("{k}a", Conflict(b""), Done(NEWER))
    assert (asked.client, asked.number, asked.retry) == (together.client, together.number, True)
    assert asked.ops == [Put(b"{k}a", Raw(b"\xc0"), expect=bytes(20))], (
        "no record meets this condition"
    )
    assert (anew.number > asked.number, anew.retry) == (True, False)
    assert anew.ops == [Put(b"{k}a", Raw(b"\x01"))]
    assert len(put("{k}b", Done(NEWER))) == 1, "all of them were stored"
    with pytest.raises(OutcomeUnknown) as still:
        put("{k}b", *[UNKNOWN] * 5)
    assert still.value.operation_id == id_
    with pytest.raises(BadRequest, match="not the id of one operation"):
        next(flows.delete(bench.core, bench.time + 5, "{k}a", operation_id=id_))


def test_a_node_recognises_the_keys_of_a_combined_put(tmp_path: Path) -> None:
    lost, done = (OperationId(1, number, bytes(20)).to_text() for number in (1, 2))
    both = ["{k}a", "{k}b"]
    with kvstore.open(tmp_path, durability="os") as db:
        for key in both:
            db.put(key, "anew", operation_id=lost + OF_MANY)
        with pytest.raises(VersionConflict):  # the lost request arrives late
            db.batch(dict.fromkeys(both, "late"), operation_id=lost)
        assert db.get_many(both) == dict.fromkeys(both, "anew")
        version = db.batch(dict.fromkeys(both, "together"), operation_id=done)
        db.put(both[0], "newer")
        assert {db.put(key, "again", operation_id=done + OF_MANY) for key in both} == {version}
        assert db.get_many(both) == {both[0]: "newer", both[1]: "together"}


def test_deletes_in_the_same_slot_have_separate_ids(bench: Bench) -> None:
    keys = ["{k}a", "{k}b"]
    with pytest.raises(PartialFailure) as caught:
        bench.run(many.delete_many(bench.core, bench.time + 5, keys), *[[UNKNOWN] * 2] * 5)
    ids = {getattr(error, "operation_id", "") for error in caught.value.errors.values()}
    assert len(ids - {""}) == 2


def test_a_key_given_as_text_and_as_bytes_gets_its_last_value(bench: Bench) -> None:
    flow = many.put_many(bench.core, bench.time + 5, {"{k}a": 1, "{k}b": 1, b"{k}a": 2})
    bench.run(flow, [Done(NEWER)])
    (request,) = bench.requests()
    (together,) = request.ops
    assert isinstance(together, Atomic)
    stored = [(put.key, bytes(put.value)) for put in together.writes if isinstance(put, Put)]
    assert stored == [(b"{k}a", b"\x02"), (b"{k}b", b"\x01")]


@given(st.lists(st.tuples(st.integers(0, 5), st.integers(0, 40_000)), min_size=1, max_size=60))
@pytest.mark.long
def test_each_put_is_in_one_group_of_its_slot_and_groups_are_limited(
    found: list[tuple[int, int]],
) -> None:
    of_slot: dict[int, list[Put]] = {}
    for number, (slot, size) in enumerate(found):
        of_slot.setdefault(slot, []).append(Put(b"%d" % number, Raw(bytes(size))))
    stored: dict[int, list[Put]] = {}
    for groups, slots in many._pieces(of_slot):
        for slot, group in zip(slots, groups, strict=True):
            stored.setdefault(slot, []).extend(group)
            size = sum(len(put.key) + len(put.value) for put in group)
            assert len(group) == 1 or size <= many.GROUP_BYTES_MAX
    assert stored == of_slot


@pytest.mark.parametrize(
    ("call", "at_once"),
    [
        (partial(many.get_many, consistency="linearizable"), REQUEST_OPERATIONS_MAX),
        (many.delete_many, many.PIECE_KEYS_MAX),
    ],
)
def test_very_many_gets_and_deletes_are_not_refused_as_overload(
    bench: Bench, call: Callable[..., Flow[Any]], at_once: int
) -> None:
    """Regression: a node refused the operations above its limit, and the call failed for those
    keys."""
    count = 2 * REQUEST_OPERATIONS_MAX + 1
    flow = call(bench.core, bench.time + 5, [f"key-{n}" for n in range(count)])
    step = next(flow)
    sizes: list[int] = []
    with suppress(StopIteration):
        while True:
            assert isinstance(step, Exchange)
            counts = [len(s.frame.ops) for s in step.sends if isinstance(s.frame, Request)]
            sizes.append(sum(counts))
            result = Deleted(NEWER, existed=True) if call is many.delete_many else Absent()
            step = flow.send([Response(0, [result] * count, {}) for count in counts])
    assert sum(sizes) == count
    assert max(sizes) == at_once


def test_very_many_keys_are_sent_in_several_requests(bench: Bench) -> None:
    """This blocks no node for long, and keeps the keys of a slot together."""
    count = 2 * many.PIECE_KEYS_MAX + 1
    flow = many.put_many(bench.core, bench.time + 5, {f"key-{n}": n for n in range(count)})
    step = next(flow)
    pieces: list[set[int]] = []
    with suppress(StopIteration):
        while True:
            assert isinstance(step, Exchange)
            requests = [send.frame for send in step.sends]
            assert all(isinstance(request, Request) for request in requests)
            keys = [
                write.key
                for request in requests
                if isinstance(request, Request)
                for op in request.ops
                for write in (op.writes if isinstance(op, Atomic) else [op])
                if isinstance(write, Put)
            ]
            assert len(keys) <= many.PIECE_KEYS_MAX
            pieces.append({slot_of(key) for key in keys})
            step = flow.send(
                [
                    Response(request.id, [Done(NEWER)] * len(request.ops), {})
                    for request in requests
                    if isinstance(request, Request)
                ]
            )
    assert len(pieces) == 3
    assert len(pieces[0] & pieces[1]) <= 1, "a slot's keys are neighbours"


def test_a_partial_failure_has_the_values_that_were_found(bench: Bench) -> None:
    keys = [key for key in (f"key-{i}" for i in range(60)) if slot_of(key.encode()) % 3 == 0][:3]
    record = encode_record(NEWER, b"\x07", "", 0)
    flow = many.get_many(bench.core, bench.time + 5, keys, "linearizable")
    with pytest.raises(PartialFailure, match="`results` has the others") as caught:
        bench.run(flow, [Found(record), Failed(Code.WRONG_TYPE, "no"), Absent()])
    assert caught.value.results == {keys[0]: 7}
    assert list(caught.value.errors) == [keys[1]]


def test_a_node_answers_before_the_client_gives_it_up(bench: Bench) -> None:
    """So one slot that waits for its quorum neither hides other results nor the node."""
    flow = many.get_many(bench.core, bench.time + 20, ["a", "b", "c", "d"], "linearizable")
    step = next(flow)
    assert isinstance(step, Exchange)
    for send in step.sends:
        assert isinstance(send.frame, Request)
        assert bench.time + send.frame.timeout_ms / 1_000 < step.deadline - 0.2
    flow.close()


@pytest.mark.parametrize(
    ("keys", "results", "summary"),
    [
        ("ab", "fail ok", "delete failed for 1 of 2 keys, the others succeeded"),
        ("ab", "fail fail", "delete failed for 2 of 2 keys"),
        ("aa", "fail fail", "delete failed for 1 of 1 key"),
    ],
)
def test_a_partial_failure_mentions_other_keys_only_if_there_are_any(bench, keys, results, summary):
    named = {"ok": Deleted(version=NEWER, existed=True), "fail": Failed(Code.CORRUPT, "damaged")}
    delete = many.delete_many(bench.core, bench.time + 5, [f"{{tag}}{key}" for key in keys])
    with pytest.raises(PartialFailure) as caught:
        bench.run(delete, [named[name] for name in results.split()])
    assert str(caught.value).partition(";")[0] == summary
    assert caught.value.all_failed == ("ok" not in results)
