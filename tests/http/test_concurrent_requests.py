"""Gets and puts over HTTP: their order on a connection, and many that arrive together."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from kvstore.cluster.operations import Code, Failed, Stale
from kvstore.cluster.replication.reads import Reads
from kvstore.node.routing.router import Router
from kvstore.security.certificates import create_authority, create_node_certificate
from kvstore.security.guard import Guard
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tls import client_context
from kvstore.security.tokens import TokenList, create_token, revoke_token
from tests.support.fake_node import FakeNode, SlowNode
from tests.support.http_harness import serving
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

HOST = "Host: localhost\r\n"


def get(key="k", head=HOST):
    return f"GET /v1/kv/{key} HTTP/1.1\r\n{head}\r\n".encode()


def put(key, body, head=HOST):
    return f"PUT /v1/kv/{key} HTTP/1.1\r\n{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


async def ask(connection, *requests):
    answers = []
    for request in requests:
        await connection.send(request)
        answers.append(await connection.answer())
    return answers


@pytest.mark.parametrize("with_tls", [False, True], ids=["plain", "tls"])
async def test_answers_have_the_order_of_the_requests(tmp_path, with_tls):
    node, tls = SlowNode(), None
    if with_tls:
        create_authority(tmp_path)
        create_node_certificate(tmp_path, tmp_path / "node", ["127.0.0.1"])
        node.security = NodeSecurity(tmp_path / "node", insecure=True)
        tls = client_context(tmp_path)
    async with serving(node) as http, http.connect(tls) as connection:
        await connection.send(put("k", b"1"))
        await connection.send(get())
        await connection.send(put("k", b"2") + get() + get("none")[:9])
        node.go_on.set()
        await connection.send(get("none")[9:])
        answers = [await connection.answer() for _ in range(5)]
        assert [answer.body for answer in answers[:4]] == [b"", b"1", b"", b"2"]
        assert answers[4].status == 404


@pytest.mark.long
async def test_a_long_pipeline_is_answered_in_order():
    async with serving() as http, http.connect() as connection:
        count = 1_000
        sent = b"".join(put("k", b"%d" % number) + get() for number in range(count))
        sending = asyncio.create_task(connection.send(sent))
        for number in range(count):
            assert (await connection.answer()).status in (200, 201)
            assert (await connection.answer()).body == b"%d" % number
        await sending


async def test_a_client_that_leaves_is_not_waited_for():
    node = SlowNode()
    node.go_on.set()
    async with serving(node) as http:
        async with http.connect() as connection:
            await ask(connection, put("k", b"1"))
            node.go_on.clear()
            await connection.send(put("k", b"2"))
            await until(lambda: node.has_request, "the node has the request")
        await until(lambda: not http.metrics.http.open["http"], "the connection is closed")
        await until(lambda: node.cancelled, "nobody waits for the answer")
        outcomes = http.metrics.http.tally("http", "put").outcomes
        await until(lambda: outcomes["abandoned"] == 1, "it is counted")


async def test_a_node_that_stops_answers_first():
    node = SlowNode()
    node.go_on.set()
    async with serving(node) as http, http.connect() as connection:
        await ask(connection, put("k", b"1"))
        node.go_on.clear()
        await connection.send(get())
        await until(lambda: node.has_request, "the node has the request")
        asyncio.get_running_loop().call_later(0.05, node.go_on.set)
        await http.runner.cleanup()
        assert (await connection.answer()).body == b"1"
        assert await connection.ended()


@pytest.mark.parametrize(
    ("result", "status"),
    [
        (Failed(Code.UNAVAILABLE, "no primary"), 201),
        (Failed(Code.UNKNOWN, "lost"), 201),
        (Stale(bytes(20)), 201),
        (Failed(Code.OVERLOADED, "full"), 429),
        (Failed(Code.TOO_LARGE, "no"), 413),
    ],
)
async def test_a_put_that_does_not_succeed_at_once_goes_on_under_its_id(result, status):
    async with serving() as http, http.connect() as connection:
        await ask(connection, put("begin", b"1"))
        results = [result]
        http.node.fail = lambda op: results.pop() if results else None
        http.node.requests.clear()
        (answer,) = await ask(connection, put("k", b"1"))
        assert answer.status == status
        ids = {(request.client, request.number) for request in http.node.requests}
        assert len(ids) == (2 if type(result) is Stale else 1)
        assert (await ask(connection, put("k", b"2")))[0].status == (200 if status == 201 else 201)


async def test_a_get_that_fails_is_tried_again():
    async with serving() as http, http.connect() as connection:
        await ask(connection, put("k", b"1"))
        failures = [Failed(Code.UNAVAILABLE, "no primary")]
        http.node.fail = lambda op: failures.pop() if failures else None
        assert [answer.body for answer in await ask(connection, get(), get())] == [b"1"] * 2
        assert not failures


async def test_requests_of_many_connections_are_carried_out_together(monkeypatch):
    counts = []

    def counted(function):
        return lambda *args: counts.append(len(args[1])) or function(*args)

    monkeypatch.setattr(Router, "submit", counted(Router.submit))
    monkeypatch.setattr(Reads, "join_gets", counted(Reads.join_gets))
    async with running() as node, serving(view=node.node) as http, AsyncExitStack() as stack:
        connections = [await stack.enter_async_context(http.connect()) for _ in range(20)]
        for request in (put, get):
            counts.clear()
            for number, connection in enumerate(connections):
                arguments = (f"{number}", b"%d" % number)[: 2 if request is put else 1]
                connection.writer.write(request(*arguments))
            answers = [await connection.answer() for connection in connections]
            assert sum(counts) == 20
            assert len(counts) < 20
        assert [answer.body for answer in answers] == [b"%d" % number for number in range(20)]
        assert node.node.admission.requests == 0


async def test_a_token_holds_for_each_request():
    """Its prefixes are checked each time, and a revoked token ends that."""
    clock = [1_000.0]
    node = FakeNode()
    node.security = NodeSecurity()
    guard = Guard(is_open=False, audit=node.security.audit, unix_s=lambda: clock[0])
    node.security.guard = guard
    tokens, text = create_token(
        TokenList(), "app", read=[b"a", b"b"], write=[b"a"], expires=2_000, now_s=1_000
    )
    guard.learn(tokens)
    head = f"{HOST}Authorization: Bearer {text}\r\n"

    async def statuses(connection, *requests):
        return [answer.status for answer in await ask(connection, *requests)]

    async with serving(node) as http, http.connect() as one:
        puts = [put(key, b"1", head) for key in ("a", "b", "a")]
        gets = [get(key, head) for key in ("a", "c", "a")]
        assert await statuses(one, *puts) == [201, 403, 200]
        assert await statuses(one, *gets) == [200, 403, 200]
        clock[0] = 2_000  # the token expires
        assert await statuses(one, puts[0], gets[0]) == [401, 401]
        clock[0] = 1_000
        assert await statuses(one, puts[0], gets[0]) == [200, 200]
        guard.learn(revoke_token(tokens, "app"))
        assert await statuses(one, puts[0], gets[0]) == [401, 401]
