"""Atomic batches as snapshots and commits, on a real node."""

import asyncio
import json
from contextlib import asynccontextmanager

import msgspec
import pytest

from kvstore.cluster.operations import Get
from kvstore.http import HttpSettings
from kvstore.node.routing.pending_request import NO_ROOM
from kvstore.security.access import Access
from tests.support.http_harness import serving
from tests.support.node_harness import running

pytestmark = pytest.mark.virtual_time

in_one_slot_and_across = pytest.mark.parametrize("tag", ["{t}", ""])


@asynccontextmanager
async def real_node(**settings):
    async with running() as site, serving(None, HttpSettings(**settings), site.node) as http:
        yield http


@pytest.fixture
async def http():
    async with real_node() as http:
        yield http


def op(name, key, **members):
    return {"op": name, "key": key, **members}


async def atomic(http, *operations, **headers):
    body = json.dumps({"atomic": True, "operations": operations}).encode()
    return await http.ask("POST", "/v1/batch", body, Content_Type="application/json", **headers)


async def plain(http, *operations):
    body = json.dumps(operations).encode()
    answer = await http.ask("POST", "/v1/batch", body, Content_Type="application/json")
    return answer.json["results"]


async def put(http, key, value, **members):
    (result,) = await plain(http, op("put", key, value=value, **members))
    return result["version"]


async def get(http, key):
    (result,) = await plain(http, op("get", key))
    return result


@in_one_slot_and_across
async def test_a_commit_checks_keys_that_it_does_not_write(http, tag):
    rate, closed, order, count = (tag + name for name in ("rate", "closed", "order", "count"))
    seen = await put(http, rate, 3)
    commit = [
        op("check", rate, if_version=seen),
        op("put", order, value="tea"),
        op("check", closed, if_absent=True),
        op("incr", count, by=2),
    ]
    done = await atomic(http, *commit)
    written = {"status": 200, "version": (await get(http, order))["version"] if tag else "0.0.0"}
    assert done.json["results"] == [{"status": 200}, written, {"status": 200}, written]
    assert (await get(http, rate))["version"] == seen
    assert await get(http, closed) == {"status": 404}

    current = await put(http, closed, True)
    refused = await atomic(http, *commit)
    assert (refused.status, refused.json["key"], refused.json["current"]) == (412, closed, current)
    await plain(http, op("delete", closed), op("delete", rate))
    refused = await atomic(http, *commit)
    assert (refused.status, refused.json["key"], refused.json["current"]) == (412, rate, None)
    assert (await get(http, count))["value"] == 2


@in_one_slot_and_across
async def test_a_commit_may_have_only_checks(http, tag):
    """Deno KV's client for Node.js failed every check of an absent key (denokv issue 85)."""
    checks = [op("check", tag + name, if_absent=True) for name in "ab"]
    assert (await atomic(http, *checks)).json["results"] == [{"status": 200}] * 2
    await put(http, tag + "b", None)
    assert (await atomic(http, *checks)).status == 412, "null is a value"


@in_one_slot_and_across
async def test_a_key_that_was_created_again_fails_the_check_of_its_old_version(http, tag):
    """In etcd, the version of such a key starts again at 1."""
    old = await put(http, tag + "a", 1)
    await plain(http, op("delete", tag + "a"))
    await put(http, tag + "a", 1)
    for version in (old, "0.0.0"):
        check = op("check", tag + "a", if_version=version)
        assert (await atomic(http, check, op("incr", tag + "n"))).status == 412


@in_one_slot_and_across
@pytest.mark.parametrize("value", ["1", 1.5, True, None, 2**63 - 1])
async def test_an_impossible_increment_is_no_conflict_and_writes_nothing(http, tag, value):
    await put(http, tag + "n", value)
    for _ in range(2):
        commit = op("put", tag + "a", value=1), op("incr", tag + "n")
        refused = await atomic(http, *commit, Idempotency_Key="k")
        assert (refused.status, refused.problem) == (400, "wrong-type")
        assert refused.json["key"] == tag + "n"
    assert await get(http, tag + "a") == {"status": 404}


@in_one_slot_and_across
async def test_an_expired_key_is_absent_and_an_increment_keeps_an_expiry(http, tag):
    lock, old, young = (tag + name for name in ("lock", "old", "young"))
    version = await put(http, lock, "mine", ttl=1)
    await put(http, old, 40, ttl=1)
    await put(http, young, 40, ttl=600)
    expiry = (await get(http, young))["expires_at"]
    await asyncio.sleep(2)
    increments = op("incr", old), op("incr", young, by=-1)
    assert (await atomic(http, op("check", lock, if_version=version), *increments)).status == 412
    assert (await atomic(http, op("check", lock, if_absent=True), *increments)).status == 200
    results = (await atomic(http, op("get", old), op("get", young))).json["results"]
    assert [(r["value"], r.get("expires_at")) for r in results] == [(1, None), (39, expiry)]


@in_one_slot_and_across
async def test_an_idempotency_key_repeats_the_first_answer_also_if_that_was_a_conflict(http, tag):
    commit = op("check", tag + "closed", if_absent=True), op("incr", tag + "n")
    first = await atomic(http, *commit, Idempotency_Key="first")
    await put(http, tag + "closed", True)
    assert (await atomic(http, *commit, Idempotency_Key="first")).json == first.json
    second = await atomic(http, *commit, Idempotency_Key="second")
    assert second.status == 412
    await plain(http, op("delete", tag + "closed"))
    assert (await atomic(http, *commit, Idempotency_Key="second")).json == second.json
    assert (await get(http, tag + "n"))["value"] == 1


@in_one_slot_and_across
async def test_a_snapshot_has_the_results_of_gets_and_is_never_repeated(http, tag):
    """In Consul, a get of an absent key fails the whole transaction."""
    gets = [op("get", tag + name) for name in ("z", "absent", "a")]
    gets.append(op("get", {"$bytes": "e3R9/w=="}))
    for value in (1, {"$bytes": "AA=="}):
        await put(http, tag + "a", value, ttl=600)
        await put(http, tag + "z", [value])
        results = (await atomic(http, *gets, Idempotency_Key="same")).json["results"]
        assert results == await plain(http, *gets)
        assert [result["status"] for result in results] == [200, 404, 200, 404]


@in_one_slot_and_across
async def test_a_snapshot_does_not_show_a_part_of_a_commit(http, tag, monkeypatch):
    """The node reads each key separately here, and a commit comes between the first two."""
    node = http.app.context.node
    submit = node.submit
    commits = [[op("delete", tag + "a"), op("put", tag + "b", value=5)]]

    async def one_by_one(request, access, *_):
        if type(request.ops[0]) is not Get:
            return await submit(request, access)
        results = []
        for each in request.ops:
            response = await submit(msgspec.structs.replace(request, ops=[each]), access)
            results += response.results
            if commits:
                assert (await atomic(http, *commits.pop())).status == 200
        return msgspec.structs.replace(response, results=results)

    await put(http, tag + "a", 5)
    monkeypatch.setattr(node, "submit", one_by_one)
    snapshot = await atomic(http, op("get", tag + "a"), op("get", tag + "b"))
    assert [result.get("value") for result in snapshot.json["results"]] == [None, 5]


@pytest.mark.long
async def test_a_large_value_can_be_read_checked_and_fetched_by_its_version(http):
    await http.ask("PUT", "/v1/kv/large", bytes(2**20 + 1))
    found, _ = (await atomic(http, op("get", "large"), op("get", "b"))).json["results"]
    assert (found["size"], "value" in found) == (2**20 + 1, False)
    check = op("check", "large", if_version=found["version"])
    assert (await atomic(http, check, op("put", "b", value=1))).status == 200
    assert (await atomic(http, op("incr", "large"))).problem == "wrong-type"
    fetched = await http.ask("HEAD", "/v1/kv/large", If_Match=f'"{found["version"]}"')
    assert fetched.status == 200


async def test_a_snapshot_over_the_limit_is_too_large_also_if_the_nodes_answer_is_full(monkeypatch):
    monkeypatch.setattr("kvstore.node.routing.answer_limits.ANSWER_BYTES_MAX", 8_000)
    monkeypatch.setattr("kvstore.node.ports.checks.ANSWER_BYTES_MAX", 8_000)
    async with real_node(answer_bytes_max=4_000) as http:
        await plain(http, *(op("put", f"k{n}", value="x" * 900) for n in range(20)))
        gets = [op("get", f"k{n}") for n in range(20)]
        statuses = [(await atomic(http, *gets[:count])).status for count in (4, 5, 20)]
        assert statuses == [200, 413, 413]


async def test_a_small_snapshot_may_be_repeated_if_other_callers_filled_the_nodes_answer():
    async with serving() as http:
        http.node.fail = lambda each: NO_ROOM if each == Get(b"a") else None
        assert (await atomic(http, op("get", "a"), op("get", "b"))).status == 429


@pytest.mark.long
async def test_a_snapshot_and_a_commit_may_have_a_thousand_keys(http):
    keys = [f"k{n}" for n in range(1_000)]
    snapshot = await atomic(http, *(op("get", key) for key in keys))
    assert snapshot.json["results"] == [{"status": 404}] * 1_000
    assert (await atomic(http, *(op("check", key, if_absent=True) for key in keys))).status == 200


@in_one_slot_and_across
async def test_gets_and_checks_need_read_access_and_increments_need_both(http, tag, monkeypatch):
    async def statuses(**rights):
        monkeypatch.setattr("kvstore.http.app.EVERYTHING", Access("user", **rights))
        batches = [
            [op("get", tag + "a"), op("get", tag + "n")],
            [op("check", tag + "a", if_absent=True), op("check", tag + "b", if_absent=True)],
            [op("incr", tag + "m"), op("incr", tag + "n")],
        ]
        return [(await atomic(http, *each)).status for each in batches]

    assert await statuses(read=(b"",)) == [200, 200, 403]
    assert await statuses(write=(b"",)) == [403, 403, 403]
    assert await statuses(read=(tag.encode() + b"a",), write=(b"",)) == [403, 403, 403]
    assert await statuses(read=(b"",), write=(b"",)) == [200, 200, 200]


@pytest.mark.parametrize(
    ("first", "second", "says"),
    [
        (op("get", "a"), op("put", "b", value=1), "only gets or no gets"),
        (op("check", "a", if_absent=True), op("get", "b"), "only gets or no gets"),
        (op("get", "a"), op("get", "a"), "occurs twice"),
        (op("incr", "a"), op("incr", "a"), "occurs twice"),
        (op("check", "a", if_absent=True), op("incr", "a"), "occurs twice"),
        (op("get", "a"), op("get", "b", consistency="eventual"), "cannot be eventual"),
        (op("delete", "a"), op("touch", "b", ttl=5), "cannot have a touch"),
        (op("delete", "a"), op("incr", "b", ttl=5), "cannot have a 'ttl'"),
        # A missing or misplaced condition must not count as met (etcd issues 10314 and 13035).
        (op("delete", "a"), op("check", "b"), "a check needs"),
        (op("delete", "a"), op("check", "b", if_version=None), "'if_version' is null"),
        (op("delete", "a"), op("check", "b", if_absent=False), "a check needs"),
        (op("delete", "a"), op("check", "b", if_absent=True, value=1), "no member 'value'"),
        (op("delete", "a"), op("check", "b", if_absent=True, if_version="1.1.1"), "exclusive"),
        (op("delete", "a"), op("incr", "b", if_version="1.1.1"), "no member 'if_version'"),
    ],
)
async def test_an_invalid_atomic_batch_names_its_operation_and_does_nothing(first, second, says):
    async with serving() as http:
        answer = await atomic(http, first, second)
        assert (answer.status, answer.problem, answer.json["index"]) == (400, "bad-operation", 1)
        assert says in answer.json["detail"]
        assert http.node.requests == []
