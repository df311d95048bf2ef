from collections.abc import AsyncIterator

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvstore.client.operation_id import OperationId
from kvstore.cluster.operations import Code, Failed, Incr, Operation, Put, Result, Stale
from kvstore.cluster.records import pack_version
from kvstore.http.forms import JSON
from kvstore.http.idempotency import operation_id_of
from kvstore.node.ports.checks import check_request
from tests.support.fake_node import BALLOT
from tests.support.http_harness import Harness, serving

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def http() -> AsyncIterator[Harness]:
    async with serving() as harness:
        yield harness


async def test_an_idempotency_key_writes_once(http: Harness) -> None:
    for _ in range(3):
        assert (await http.ask("POST", "/v1/kv/n/incr", Idempotency_Key="abc")).json == 1
    assert all(request.retry for request in http.node.requests), "always looked up"
    assert (await http.ask("POST", "/v1/kv/m/incr", Idempotency_Key="abc")).json == 1
    assert (await http.ask("POST", "/v1/kv/n/incr", Idempotency_Key="abd")).json == 2
    puts = [await http.ask("PUT", "/v1/kv/p", b"1", Idempotency_Key="x") for _ in range(2)]
    assert [put.status for put in puts] == [201, 201]
    assert puts[0].headers["etag"] == puts[1].headers["etag"]


async def test_an_idempotency_key_reused_for_another_write_does_not_drop_it(
    http: Harness,
) -> None:
    """Regression: the second write was not done, but answered with 200 and the version of the
    first."""
    for value in (b"1", b"2"):
        await http.ask("PUT", "/v1/kv/p", value, Content_Type=JSON, Idempotency_Key="job")
        assert (await http.ask("GET", "/v1/kv/p")).body == value
    sums = [
        await http.ask("POST", f"/v1/kv/n/incr?by={by}", Idempotency_Key="job") for by in (2, 3, 3)
    ]
    assert [answer.json for answer in sums] == [2, 5, 5]
    for ttl in (60, 3_600):
        touched = await http.ask("PUT", f"/v1/kv/t?ttl={ttl}", b"1", Idempotency_Key="job")
        assert touched.headers["etag"] == (await http.ask("GET", "/v1/kv/t")).headers["etag"]
    await http.ask("PUT", "/v1/kv/t", b"1", Content_Type="text/css", Idempotency_Key="job")
    assert (await http.ask("GET", "/v1/kv/t")).headers["content-type"] == "text/css"
    stale = await http.ask("PUT", "/v1/kv/t", b"2", If_Match='"1.1.1"', Idempotency_Key="job")
    tag = (await http.ask("GET", "/v1/kv/t")).headers["etag"]
    again = await http.ask("PUT", "/v1/kv/t", b"2", If_Match=tag, Idempotency_Key="job")
    assert (stale.status, again.status) == (412, 200)
    for atomic in (b"false", b"true"):
        for value in (b"3", b"4"):
            write = b'[{"op": "put", "key": "b", "value": %s}]' % value
            body = b'{"atomic": %s, "operations": %s}' % (atomic, write)
            await http.ask("POST", "/v1/batch", body, Content_Type=JSON, Idempotency_Key="job")
            assert (await http.ask("GET", "/v1/kv/b")).body == value


async def test_the_id_of_another_operation_is_refused_without_an_internal_error(
    http: Harness,
) -> None:
    """Found by fuzzing: a node asserted that the stored result of a put was that of a delete."""
    key = f"9f-1a-{'0' * 40}"
    assert (await http.ask("PUT", "/v1/kv/k", b"1", Idempotency_Key=key)).status == 201
    answer = await http.ask("DELETE", "/v1/kv/k", Idempotency_Key=key)
    assert (answer.status, answer.problem) == (400, "bad-header")
    assert "another operation" in answer.json["detail"]
    assert (await http.ask("GET", "/v1/kv/k")).status == 200


async def test_an_unknown_outcome_names_the_id_that_settles_it(http: Harness) -> None:
    unknown = Failed(Code.UNKNOWN, "The primary was lost.")
    http.node.fail = lambda op: unknown if isinstance(op, Put | Incr) else None
    for method, target, body in (("PUT", "/v1/kv/k", b"1"), ("POST", "/v1/kv/n/incr", None)):
        http.node.fail = lambda op: unknown if isinstance(op, Put | Incr) else None
        answer = await http.ask(method, f"{target}?timeout=0.05", body)
        assert (answer.status, answer.problem) == (504, "outcome-unknown")
        tried = {(r.client, r.number + (r.offsets or [0])[-1]) for r in http.node.requests}
        assert len(tried) == 1, "all attempts have one id"
        first, *others = (request.retry for request in http.node.requests)
        assert not first
        assert all(others)
        http.node.fail = lambda op: None
        http.node.requests.clear()
        settled = await http.ask(method, target, body, Idempotency_Key=answer.json["operation_id"])
        assert settled.status in (200, 201)
        last = http.node.requests[-1]
        assert (last.client, last.number + last.offsets[-1]) in tried
        http.node.requests.clear()


async def test_a_write_with_several_tags_uses_no_number_of_another_write(http: Harness) -> None:
    """Each tag needs an operation of its own, but the next number may belong to another write."""
    old = (await http.ask("PUT", "/v1/kv/k", b"1")).headers["etag"]
    await http.ask("PUT", "/v1/kv/other", b"1", Idempotency_Key="9f-1b-")
    tags = f'{old}, "1.7.ff"'
    for _ in range(2):
        answer = await http.ask("PUT", "/v1/kv/k", b"2", If_Match=tags, Idempotency_Key="9f-1a-")
        assert (answer.status, answer.headers["etag"]) == (200, '"1.7.3"'), "and once"
    assert (await http.ask("GET", "/v1/kv/k")).body == b"2"


async def test_a_refusal_after_an_unknown_outcome_settles_nothing(http: Harness) -> None:
    results: list[Result | None] = [
        Failed(Code.UNKNOWN, "lost"),
        Failed(Code.UNAVAILABLE, "no quorum"),
        Failed(Code.OVERLOADED, "full"),
    ]
    http.node.fail = lambda op: results.pop(0) if results else Failed(Code.UNAVAILABLE, "no quorum")
    answer = await http.ask("DELETE", "/v1/kv/k?timeout=0.3")
    assert answer.problem == "outcome-unknown"


@pytest.mark.parametrize("code", [Code.UNAVAILABLE, Code.OVERLOADED, Code.DEADLINE])
async def test_a_refused_repetition_leaves_an_unknown_outcome_unknown(
    http: Harness, code: Code
) -> None:
    """The first attempt may have been carried out, so "nothing was done" would be wrong."""
    http.node.fail = lambda op: Failed(code, "not now")
    id_ = f"9f-1a-{'0' * 40}"
    answer = await http.ask("PUT", "/v1/kv/k?timeout=0.05", b"1", Idempotency_Key=id_)
    assert (answer.status, answer.problem) == (504, "outcome-unknown")
    assert answer.json["operation_id"] == id_
    body = b'[{"op": "incr", "key": "n"}, {"op": "get", "key": "n"}]'
    batch = await http.ask(
        *("POST", "/v1/batch?timeout=0.05", body),
        Content_Type="application/json",
        Idempotency_Key=id_,
    )
    write, read = batch.json["results"]
    assert (write["status"], write["operation_id"]) == (504, id_)
    assert read["status"] in (429, 503), "a failed read has no unknown outcome"
    own = await http.ask("PUT", "/v1/kv/k?timeout=0.05", b"1", Idempotency_Key="abc")
    assert own.status in (429, 503), "the refusal concerns this attempt only"


async def test_a_definite_error_after_an_unknown_outcome_settles_it(http: Harness) -> None:
    results: list[Result | None] = [Failed(Code.UNKNOWN, "lost"), Failed(Code.WRONG_TYPE, "text")]
    http.node.fail = lambda op: results.pop(0)
    assert (await http.ask("POST", "/v1/kv/n/incr")).problem == "wrong-type"


async def test_a_short_outage_is_only_a_longer_latency(http: Harness) -> None:
    refusals = [Failed(Code.UNAVAILABLE, "no primary")] * 3
    http.node.fail = lambda op: refusals.pop() if refusals and isinstance(op, Put) else None
    assert (await http.ask("PUT", "/v1/kv/k", b"v")).status == 201


async def test_a_stale_first_attempt_starts_anew_with_a_new_id(http: Harness) -> None:
    stale: list[Result] = [Stale(b"\x00" * 19 + b"\x05")]
    http.node.fail = lambda op: stale.pop() if stale else None
    assert (await http.ask("POST", "/v1/kv/n/incr")).json == 1
    first, second = http.node.requests
    assert first.number != second.number
    assert second.seen == [b"\x00" * 19 + b"\x05"]
    assert not second.retry, "a busy slot could not find the id in its key log"


@pytest.mark.parametrize(
    ("code", "status", "problem"),
    [
        (Code.BAD_REQUEST, 400, "bad-request"),
        (Code.TOO_LARGE, 413, "too-large"),
        (Code.UNAVAILABLE, 503, "unavailable"),
        (Code.OVERLOADED, 429, "overloaded"),
        (Code.DEADLINE, 503, "deadline-exceeded"),
    ],
)
async def test_failures_are_problems(http: Harness, code: Code, status: int, problem: str) -> None:
    def fail(op: Operation) -> Result:
        return Failed(code, "because", retry_after_ms=1_200)

    http.node.fail = fail
    answer = await http.ask("DELETE", "/v1/kv/k?timeout=0.5")
    assert (answer.status, answer.problem) == (status, problem)
    assert answer.json["detail"] == "because"
    assert answer.headers.get("retry-after") == ("2" if status in (429, 503) else None)


async def test_positions_learned_from_answers_are_sent_as_seen(http: Harness) -> None:
    await http.ask("POST", "/v1/kv/n/incr")
    await http.ask("POST", "/v1/kv/n/incr")
    first, second = http.node.requests
    assert first.seen == [bytes(20)], "the zero position: the node keeps positions from now on"
    assert second.seen == [pack_version(BALLOT, 1)]
    assert not first.retry
    assert not second.retry


@pytest.mark.parametrize("text", ["00000000-ffffffffffffffff-", "x-1-", "1-2-" + "0" * 39])
def test_any_key_text_gives_a_number_that_can_count_up(text: str) -> None:
    own = operation_id_of(text, b"PUT k")
    assert own.id.number + 10_000 < 2**63
    assert own == operation_id_of(text, b"PUT k")


def test_the_text_of_an_id_is_that_id_wherever_it_is_sent() -> None:
    id_ = OperationId(5, 7, bytes(20))
    assert operation_id_of(id_.to_text(), b"PUT a") == (id_, True)
    assert operation_id_of(id_.to_text(), b"POST b") == (id_, True)


@pytest.mark.parametrize("text", [f"9f-1a-{'ff' * 20}", f"9f-{2**63 - 1:x}-"])
async def test_an_invalid_operation_id_counts_as_any_other_text(http: Harness, text: str) -> None:
    """Regression: it was forwarded unchanged, and the primary's node closed the link because of
    it."""
    body = b'[{"op": "incr", "key": "n"}, {"op": "get", "key": "n"}]'
    answer = await http.ask(
        "POST", "/v1/batch", body, Content_Type="application/json", Idempotency_Key=text
    )
    assert answer.json["results"][0]["value"] == 1
    assert [check_request(request) for request in http.node.requests] == [None]


@given(key=st.text(st.characters(min_codepoint=0x21, max_codepoint=0x7E), min_size=1, max_size=255))
def test_an_idempotency_key_counts_for_one_resource_only(key: str) -> None:
    one, other = operation_id_of(key, b"PUT a"), operation_id_of(key, b"PUT b")
    assert one == operation_id_of(key, b"PUT a")
    assert one != other or key.count("-") == 2, "only the text of an id means the same everywhere"
