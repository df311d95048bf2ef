import asyncio
import re
import socket
from dataclasses import replace

import pytest

from kvstore.cluster.large_values import PART_BYTES, SIZE_BYTES_MAX
from kvstore.cluster.limits import HTTP_HEADER_BYTES_MAX, HTTP_LINE_BYTES_MAX
from kvstore.common.traffic import Metrics
from kvstore.errors import SetupError
from kvstore.http import App, HttpSettings, start_http
from kvstore.http.connection import HttpConnection
from kvstore.http.server import CHECK_INTERVAL_S
from tests.support.fake_node import FakeNode, SlowNode
from tests.support.http_harness import Harness, serving
from tests.support.node_harness import running
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time

QUICK = HttpSettings(head_s_max=0.15, body_s_max=0.15, linger_s_max=0.1)


async def assert_refused(http: Harness, data: bytes, status: int, problem: str) -> None:
    """Expect a counted problem and the end of the connection, while other requests are served."""
    async with http.connect() as connection:
        await connection.send(data)
        answer = await connection.answer()
        assert (answer.status, answer.problem) == (status, problem)
        assert answer.headers["x-request-id"]
        assert answer.headers["connection"] == "close"
        assert await connection.ended()
    assert http.metrics.refusals[problem] == 1
    assert (await http.ask("GET", "/health/live")).status == 200


@pytest.mark.parametrize(
    ("data", "status", "problem"),
    [
        (b"RKV1\x00\x00\x00\x05hello\r\n\r\n", 400, "bad-http"),
        (b"GET / HTTP/9.9\r\n\r\n", 400, "bad-http"),
        (b"GET  HTTP/1.1\r\nHost: localhost\r\n\r\n", 400, "bad-http"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nbad header\r\n\r\n", 400, "bad-http"),
        (b"GET / HTTP/1.1\r\nHost: localhost\r\nContent-Length: x\r\n\r\n", 400, "bad-http"),
        (
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: -1\r\n\r\n",
            400,
            "bad-http",
        ),
        (
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n0\r\n\r\n",
            400,
            "bad-http",
        ),
        (
            b"GET /v1/kv/" + b"x" * HTTP_LINE_BYTES_MAX + b" HTTP/1.1\r\nHost: localhost\r\n\r\n",
            414,
            "line-too-long",
        ),
        (
            b"GET / HTTP/1.1\r\nHost: localhost\r\nX: "
            + b"x" * HTTP_HEADER_BYTES_MAX
            + b"\r\n\r\n",
            431,
            "headers-too-large",
        ),
        (
            b"GET / HTTP/1.1\r\nHost: localhost\r\n" + b"X: y\r\n" * 80 + b"\r\n",
            431,
            "headers-too-large",
        ),
    ],
)
async def test_malformed_and_too_large_requests_get_a_clear_refusal(
    data: bytes, status: int, problem: str
) -> None:
    async with serving() as http:
        await assert_refused(http, data, status, problem)


async def test_all_headers_together_are_limited() -> None:
    async with serving() as http:
        headers = {f"X-{n}": "v" * 1_000 for n in range(HTTP_HEADER_BYTES_MAX // 1_000 + 1)}
        answer = await http.ask_with("GET", "/", None, headers)
        assert (answer.status, answer.problem) == (431, "headers-too-large")


async def test_slow_heads_and_bodies_get_a_408_and_delay_no_other_request() -> None:
    async with serving(settings=QUICK) as http:
        slow = [
            refused_slowly(http, b"GET /v1/kv/k HT"),
            refused_slowly(http, b""),
            refused_slowly(
                http, b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 5\r\n\r\nab"
            ),
            refused_slowly(
                http,
                b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n"
                b"Transfer-Encoding: chunked\r\n\r\n2\r\nab",
            ),
        ]
        waiting = asyncio.gather(*slow)
        assert (await http.ask("PUT", "/v1/kv/other", b"v")).status == 201
        await waiting
        assert http.metrics.refusals["slow-request"] == 4
        assert list(http.node.records) == [b"other"], "nothing partial is stored"


async def refused_slowly(http: Harness, data: bytes) -> None:
    async with http.connect() as connection:
        await connection.send(data)
        answer = await connection.answer()
        assert (answer.status, answer.problem) == (408, "slow-request")
        assert await connection.ended()


async def test_a_second_request_head_that_stops_midway_gets_a_408_too() -> None:
    async with serving(settings=QUICK) as http, http.connect() as connection:
        whole = b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n"
        await connection.send(whole)
        assert (await connection.answer()).status == 200
        await asyncio.sleep(0.2)
        await connection.send(whole[:20])
        assert (await connection.answer()).problem == "slow-request"


async def test_a_client_that_does_not_read_its_answer_is_disconnected() -> None:
    async with serving(settings=HttpSettings(answer_s_max=0.05)) as http:
        await http.ask("PUT", "/v1/kv/k", b"x" * 1_000_000)
        async with http.connect() as connection:
            connection.writer.write(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n" * 100)
            await until(lambda: http.metrics.refusals["slow_reader"] == 1, "it is cut off")
        assert http.metrics.http.open["http"] == 0


async def test_an_idle_connection_is_closed_without_a_word() -> None:
    idle = replace(QUICK, keepalive_s_max=0.1)
    async with serving(settings=idle) as http, http.connect() as connection:
        await connection.send(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await connection.answer()).status == 200
        assert await connection.ended()


async def test_a_connection_is_idle_also_after_a_request_that_came_with_it(monkeypatch) -> None:
    def made(connection: HttpConnection, transport: asyncio.BaseTransport) -> None:
        original(connection, transport)
        connection.data_received(b"GET /health/live HTTP/1.1\r\nHost: localhost\r\n\r\n")

    original = HttpConnection.connection_made
    monkeypatch.setattr(HttpConnection, "connection_made", made)
    idle = replace(QUICK, keepalive_s_max=0.2)
    async with serving(settings=idle) as http, http.connect() as connection:
        assert (await connection.answer()).status == 200
        assert await connection.ended(), "no 408 comes before"


async def test_a_body_in_pieces_is_whole() -> None:
    async with serving() as http, http.connect() as connection:
        await connection.send(
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n"
        )
        for piece in (b"3\r\nabc\r\n", b"1\r\nd\r\n", b"0\r\n\r\n"):
            await connection.send(piece)
            await asyncio.sleep(0.01)
        assert (await connection.answer()).status == 201
        await connection.send(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
        assert (await connection.answer()).body == b"abcd"


@pytest.mark.parametrize(
    "coding",
    [
        b"Transfer-Encoding: gzip, chunked",
        b"Transfer-Encoding: chunked\r\nContent-Encoding: identity\r\nContent-Encoding: gzip",
    ],
)
async def test_a_body_with_an_unsupported_coding_is_refused(coding: bytes) -> None:
    async with serving() as http, http.connect() as connection:
        head = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n" + coding
        await connection.send(head + b"\r\n\r\n3\r\nabc\r\n0\r\n\r\n")
        assert (await connection.answer()).problem == "unsupported-media-type"
        assert http.node.requests == []


async def test_a_body_that_breaks_off_is_not_stored() -> None:
    async with serving() as http:
        async with http.connect() as connection:
            await connection.send(
                b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\nabc"
            )
        await asyncio.sleep(0.05)
        assert http.node.requests == []


async def test_a_declared_length_over_the_limit_is_refused_before_the_body() -> None:
    async with serving(settings=QUICK) as http:
        size = str(SIZE_BYTES_MAX + 1).encode()
        head = b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: " + size + b"\r\n\r\n"
        await assert_refused(http, head, 413, "too-large")


async def test_an_endless_body_is_cut_off_at_the_limit() -> None:
    settings = replace(QUICK, body_bytes_max=100_000)
    async with serving(settings=settings) as http, http.connect() as connection:
        await connection.send(
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
            b"Transfer-Encoding: chunked\r\n\r\n"
        )
        for _ in range(4):
            await connection.send(b"8000\r\n" + b"x" * 0x8000 + b"\r\n")
        assert (await connection.answer()).problem == "too-large"
        assert http.node.requests == []


async def test_large_bodies_at_once_are_bounded() -> None:
    """Regression: sixty batches in transit took 500 MB, and the node accepted four thousand
    more."""
    settings = HttpSettings(bodies_bytes_max=300_000)
    large = b'"%b"' % (b"x" * 199_998)
    async with serving(settings=settings) as http:
        async with http.connect() as connection:
            head = (
                b"PUT /v1/kv/a HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
                b"Content-Length: 200000\r\n\r\n"
            )
            await connection.send(head + large[:-1])
            await until(lambda: bool(http.app.context.bodies), "it is being read")
            refused = await http.ask("PUT", "/v1/kv/b", large)
            assert (refused.status, refused.problem) == (429, "overloaded")
            assert (await http.ask("PUT", "/v1/kv/b", b"small")).status == 201
            await connection.send(large[-1:])
            assert (await connection.answer()).status == 201
        assert (await http.ask("PUT", "/v1/kv/b", large)).status == 200
        async with http.connect() as connection:
            await connection.send(head)
            await until(lambda: bool(http.app.context.bodies), "it is being read")
        await until(
            lambda: not http.app.context.bodies, "the body of the disconnected client is released"
        )


async def test_expect_100_continue_is_answered() -> None:
    async with serving(settings=QUICK) as http, http.connect() as connection:
        head = (
            b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n"
            b"Expect: 100-continue\r\nContent-Length: 3\r\n\r\n"
        )
        await connection.send(head)
        assert (await connection.answer()).status == 100
        await connection.send(b"abc")
        assert (await connection.answer()).status == 201


@pytest.mark.parametrize(
    ("target", "headers", "status"),
    [
        ("/v1/kv/k", b"Content-Type: application/json\r\nContent-Length: 99999999", 413),
        ("/v1/kv/k?ttl=x", b"Content-Length: 3", 400),
        ("/v1/kv/k", b"If-Unmodified-Since: now\r\nContent-Length: 3", 501),
        ("/v1/kv/k", b"Content-Encoding: br\r\nContent-Length: 3", 415),
        ("/nowhere", b"Content-Length: 3", 404),
        ("/v1/cluster", b"Content-Length: 3", 405),
    ],
)
async def test_a_refusal_comes_instead_of_100_continue(
    target: str, headers: bytes, status: int
) -> None:
    async with serving(settings=QUICK) as http, http.connect() as connection:
        line = f"PUT {target} HTTP/1.1\r\n".encode()
        await connection.send(
            line + b"Host: localhost\r\nExpect: 100-continue\r\n" + headers + b"\r\n\r\n"
        )
        assert (await connection.answer()).status == status


async def test_an_unknown_expectation_is_417() -> None:
    async with serving(settings=QUICK) as http:
        answer = await http.ask("PUT", "/v1/kv/k", b"v", Expect="a-miracle")
        assert (answer.status, answer.problem) == (417, "bad-expectation")


async def test_an_expectation_may_contain_any_bytes() -> None:
    async with serving(settings=QUICK) as http, http.connect() as connection:
        await connection.send(
            b"GET http://a?x HTTP/1.1\r\nHost: localhost\r\nExpect: \xff\xe2\r\n\r\n"
        )
        assert (await connection.answer()).status == 417


@pytest.mark.parametrize(
    ("headers", "is_refused"),
    [
        ({"Sec-Fetch-Site": "cross-site", "Origin": "http://evil.test"}, True),
        ({"Sec-Fetch-Site": "same-site"}, True),
        ({"Origin": "http://evil.test"}, True),
        ({"Origin": "null"}, True),
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://behind.a.proxy"}, False),
        ({"Sec-Fetch-Site": "none"}, False),
        ({"Origin": "http://localhost"}, False),
        ({}, False),
    ],
)
async def test_a_page_of_another_site_changes_nothing(
    headers: dict[str, str], is_refused: bool
) -> None:
    """A browser sends such a POST without a preflight request, even to a node on the same
    machine."""
    async with serving() as http:
        answer = await http.ask_with("POST", "/v1/kv/n/incr", b"", headers)
        assert answer.status == (403 if is_refused else 200)
        assert (http.node.requests == []) is is_refused


@pytest.mark.parametrize(
    ("headers", "is_refused"),
    [
        ({"Host": "evil.test:8401", "User-Agent": "Mozilla/5.0"}, True),
        ({"Host": "evil.test:8401", "Sec-Fetch-Site": "same-origin"}, True),
        ({"Host": "evil.test:8401", "User-Agent": "curl/8"}, True),
        ({"Host": "kv.example.com", "User-Agent": "curl/8"}, False),
        ({"Host": "127.0.0.1:8401", "User-Agent": "Mozilla/5.0"}, False),
        ({"Host": "[::1]:8401", "User-Agent": "Mozilla/5.0"}, False),
        ({"Host": "localhost", "User-Agent": "Mozilla/5.0"}, False),
        ({"Host": "kv.example.com", "User-Agent": "Mozilla/5.0"}, False),
    ],
)
async def test_a_page_cannot_read_data_through_dns_rebinding(headers, is_refused):
    async with serving(
        settings=HttpSettings(cors_origins=frozenset({"https://kv.example.com"}))
    ) as http:
        answer = await http.ask_with("GET", "/v1/cluster", b"", headers)
        assert answer.status == (403 if is_refused else 200)


@pytest.mark.parametrize(
    ("settings", "path"),
    [
        (HttpSettings(), "/health/live"),
        (HttpSettings(is_local=False), "/v1/cluster"),
        (HttpSettings(advertised_host="proxy.test"), "/v1/cluster"),
    ],
)
async def test_where_a_program_may_use_another_host_name(settings, path):
    async with serving(settings=settings) as http:
        assert (await http.ask_with("GET", path, b"", {"Host": "proxy.test"})).status == 200


async def test_pages_of_an_allowed_origin_may_send_requests():
    origin = "https://app.example.com"
    async with serving(settings=HttpSettings(cors_origins=frozenset({origin}))) as http:
        question = {"Origin": origin, "Access-Control-Request-Method": "PUT"}
        allowed = await http.ask_with("OPTIONS", "/v1/kv/k", b"", question)
        assert "PUT" in allowed.headers["access-control-allow-methods"]
        assert "Idempotency-Key" in allowed.headers["access-control-allow-headers"]
        assert "Last-Event-ID" in allowed.headers["access-control-allow-headers"]
        assert "Content-Digest" in allowed.headers["access-control-allow-headers"]
        answer = await http.ask_with("PUT", "/v1/kv/k", b"1", {"Origin": origin})
        assert answer.headers["access-control-allow-origin"] == origin
        assert "Retry-After" in answer.headers["access-control-expose-headers"]
        other = await http.ask_with("OPTIONS", "/v1/kv/k", b"", {"Origin": "https://evil.test"})
        assert "access-control-allow-origin" not in other.headers


@pytest.mark.parametrize("target", ["/v1/kv/large", "/v1/watch", "/v1/cluster/live"])
async def test_pages_of_an_allowed_origin_may_read_streams(target: str) -> None:
    origin = "https://app.example.com"
    settings = HttpSettings(cors_origins=frozenset({origin}))
    async with running() as node, serving(settings=settings, view=node.node) as http:
        put = await http.ask("PUT", "/v1/kv/large", bytes(PART_BYTES + 1))
        assert put.status == 201
        answer = await http.ask("GET", target, Origin=origin)
        assert answer.status == 200
        assert answer.headers["access-control-allow-origin"] == origin


async def test_a_connection_above_the_limit_gets_a_503() -> None:
    async with serving(settings=replace(QUICK, connections_max=2)) as http:
        async with http.connect(), http.connect():
            await until(lambda: http.metrics.http.open["http"] == 2, "both are open")
            async with http.connect() as third:
                answer = await third.answer()
                assert (answer.status, answer.problem) == (503, "too-many-connections")
                assert answer.headers["retry-after"] == "1"
        await until(lambda: http.metrics.http.open["http"] == 0, "all are closed")
        assert (await http.ask("GET", "/health/live")).status == 200


async def test_a_pipeline_is_answered_in_order() -> None:
    async with serving() as http, http.connect() as connection:
        await connection.send(
            b"".join(
                b"PUT /v1/kv/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n%d"
                b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n" % n
                for n in range(9)
            )
        )
        for n in range(9):
            assert (await connection.answer()).status in (200, 201)
            assert (await connection.answer()).body == b"%d" % n


@pytest.mark.parametrize(
    "target", ["/v1/kv/none", "/v1/kv/k", "/v1/kv", "/v1/cluster", "/nowhere", "/health/ready"]
)
async def test_proxies_may_not_cache_answers(target: str) -> None:
    """Otherwise a proxy may keep even a 404 for minutes (RFC 9110, 15.1)."""
    async with serving() as http:
        await http.ask("PUT", "/v1/kv/k", b"v")
        answer = await http.ask("GET", target)
        assert answer.headers["cache-control"] in ("no-cache", "no-store")


async def test_unknown_paths_and_methods() -> None:
    async with serving() as http:
        for target in ("/nowhere", "/v1/kv2", "/v1//kv", "/v1/cluster/", "/v1/kvx/a"):
            answer = await http.ask("GET", target)
            assert (answer.status, answer.problem) == (404, "unknown-path")
        answer = await http.ask("PATCH", "/v1/kv/k", b"x")
        assert answer.problem == "method-not-allowed"
        assert answer.headers["allow"] == "DELETE, GET, HEAD, PUT"
        answer = await http.ask("PATCH", "/v1/kv/k/incr", b"x")
        assert answer.headers["allow"] == "DELETE, GET, HEAD, POST, PUT"
        assert (await http.ask("POST", "/v1/cluster")).headers["allow"] == "GET, HEAD"
        assert (await http.ask("DELETE", "/v1/batch")).headers["allow"] == "POST"


async def test_a_valid_request_id_is_echoed_and_any_other_is_replaced() -> None:
    async with serving() as http:
        kept = await http.ask("GET", "/health/live", X_Request_Id="trace-1:a/b")
        assert kept.headers["x-request-id"] == "trace-1:a/b"
        for bad in ("", "a b", "x" * 129, "<script>"):
            made = await http.ask("GET", "/nowhere", X_Request_Id=bad)
            assert re.fullmatch(r"[0-9a-f]{12}-[0-9a-f]+", made.headers["x-request-id"])


async def test_an_unexpected_error_is_a_500_without_internal_details() -> None:
    async with serving() as http:

        def broken(op: object) -> None:
            raise RuntimeError("secret")

        http.node.fail = broken
        answer = await http.ask("GET", "/v1/kv/k")
        assert (answer.status, answer.problem) == (500, "internal-error")
        assert b"secret" not in answer.body
        http.node.fail = lambda op: None
        assert (await http.ask("PUT", "/v1/kv/k", b"v")).status == 201


async def test_the_error_for_a_taken_port_names_the_flag() -> None:
    with socket.socket() as other:
        other.bind(("127.0.0.1", 0))
        other.listen()
        port = other.getsockname()[1]
        app = App(FakeNode(), Metrics(), HttpSettings())
        with pytest.raises(SetupError, match=rf"port {port} on 127\.0\.0\.1 is taken.*--http-port"):
            await start_http(app, "127.0.0.1", port)


async def test_an_address_of_another_machine_is_a_clear_error() -> None:
    app = App(FakeNode(), Metrics(), HttpSettings())
    with pytest.raises(SetupError, match=r"cannot listen for HTTP on 192\.0\.2\.1:0"):
        await start_http(app, "192.0.2.1", 0)


@pytest.mark.parametrize("version", ["1.0", "1.1"])
async def test_a_client_that_has_closed_its_sending_side_is_answered(version: str) -> None:
    """Regression: `nc -N` does this (RFC 9112, 9.6) and got no answer."""
    node = SlowNode()
    head = f"GET /v1/kv/k HTTP/{version}\r\nHost: localhost\r\n\r\n".encode()
    async with serving(node) as http:
        for requests in (1, 2) if version == "1.1" else (1,):
            for slow in (False, True):
                (node.go_on.clear if slow else node.go_on.set)()
                async with http.connect() as connection:
                    connection.writer.write(head * requests)
                    connection.writer.write_eof()
                    if slow:
                        await asyncio.sleep(2 * CHECK_INTERVAL_S)  # until a probe
                        node.go_on.set()
                    answer = await asyncio.wait_for(connection.reader.read(), 20)
                assert answer.count(b"404 Not Found") == requests
                assert answer.count(b"100 Continue") <= 4 * (slow and version == "1.1")


async def test_a_request_is_cancelled_when_its_client_disconnects() -> None:
    node = SlowNode()
    async with serving(node) as http:
        async with http.connect() as connection:
            await connection.send(b"GET /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await until(lambda: node.cancelled, "the request is cancelled")


async def test_a_stopping_node_is_not_ready_but_answers_each_connection_once_more():
    async with serving() as http:
        await http.ask("PUT", "/v1/kv/streamed", bytes(2_000_000))
        http.app.is_stopping = True
        for path, status in {
            "/health/ready": 503,
            "/health/caught-up": 503,
            "/health/live": 200,
            "/v1/kv/streamed": 200,
        }.items():
            answer = await http.ask("GET", path)
            assert (answer.status, answer.headers["connection"]) == (status, "close")


async def test_a_node_without_authentication_ignores_the_password_of_a_proxy():
    async with serving() as http:
        answer = await http.ask("GET", "/v1/kv", Authorization="Basic bm90OmhlcmU=")
        assert answer.status == 200


async def test_a_stop_waits_for_a_request_whose_head_is_still_arriving():
    async with serving() as http, http.connect() as arriving, http.connect() as idle:
        await arriving.send(b"GET /v1/kv/k HTTP/1.1\r\n")
        connections = http.runner._connections
        await until(lambda: any(each._head_bytes for each in connections), "the head has begun")
        stopping = asyncio.create_task(http.runner.cleanup())
        assert await idle.ended()
        await arriving.send(b"Host: localhost\r\n\r\n")
        assert (await arriving.answer()).problem == "not-found"
        await stopping
