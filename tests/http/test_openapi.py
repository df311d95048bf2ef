"""The OpenAPI document against the server: each operation is tried for each status in the
document."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from typing import Any

import pytest
from openapi_spec_validator import validate

from kvstore.client.large_values.uploads import WINDOW_BYTES
from kvstore.cluster.limits import HTTP_HEADER_BYTES_MAX, TTL_MS_MAX, VALUE_BYTES_MAX
from kvstore.cluster.operations import Code, Failed
from kvstore.http import HttpSettings
from kvstore.http.app import FIXED_PATH_ROUTES, KEY_ROUTES, KEY_SUFFIX_ROUTES
from kvstore.http.listing import LIMIT_DEFAULT, LIMIT_MAX
from kvstore.http.openapi import document
from kvstore.http.problems import PROBLEMS
from tests.support.fake_node import FakeNode
from tests.support.http_harness import Answer, Harness, serving
from tests.support.openapi_schemas import schema_of

pytestmark = pytest.mark.virtual_time

JSON = "application/json"
QUICK = HttpSettings(head_s_max=0.05, body_s_max=0.05)
CHANGE = b'{"type": "zone", "node": "n1", "zone": "b"}'
BODIES = {
    "put": b"1",
    "change_topology": CHANGE,
    "plan": CHANGE,
    "batch": b'[{"op": "put", "key": "{t}a", "value": 1}]',
}
TARGETS = {
    "/v1/kv/{key}": "/v1/kv/{t}a",
    "/v1/kv/{key}/incr": "/v1/kv/{t}n/incr",
    "/v1/kv/{key}/touch": "/v1/kv/{t}a/touch?ttl=60",
    "/v1/table": "/v1/table?key=a",
}

Trial = Callable[[Harness, "Operation"], Awaitable[Answer]]


class Operation:
    """An operation of the document, with a valid request for it."""

    def __init__(self, path: str, method: str, spec: dict[str, Any]) -> None:
        self.path = path
        self.method = method.upper()
        self.spec = spec
        self.id = spec["operationId"]
        self.target = TARGETS.get(path, path)
        self.body = BODIES.get(self.id)

    async def ask(self, http: Harness, query: str = "", **headers: str) -> Answer:
        if self.body is not None:
            headers.setdefault("Content_Type", JSON)
        if "?" in self.target:
            query = query.replace("?", "&")
        return await http.ask(self.method, self.target + query, self.body, **headers)


def resolved(part: dict[str, Any]) -> dict[str, Any]:
    """Follow the reference to a shared part of the document."""
    if "$ref" not in part:
        return part
    _, _, kind, name = part["$ref"].split("/")
    return document()["components"][kind][name]


def operations() -> Iterator[Operation]:
    for path, methods in document()["paths"].items():
        for method, spec in methods.items():
            yield Operation(path, method, spec)


CASES = [
    (operation, int(status)) for operation in operations() for status in operation.spec["responses"]
]


class BrokenNode(FakeNode):
    """A node that raises an unexpected error for each request."""

    def __getattribute__(self, name: str) -> Any:
        methods = ("submit", "routes", "members", "not_ready_reason", "status", "slot_status")
        if name in (*methods, "leader_of", "possible_tables", "operator", "topology"):
            raise RuntimeError(name)
        return super().__getattribute__(name)


async def plain(http: Harness, operation: Operation) -> Answer:
    return await operation.ask(http)


async def stored(http: Harness, operation: Operation) -> Answer:
    await http.ask("PUT", "/v1/kv/{t}a", b'{"a": 1}', Content_Type=JSON)
    return await operation.ask(http)


async def failing(http: Harness, operation: Operation, code: Code) -> Answer:
    http.node.fail = lambda op: Failed(code, "because")
    if operation.id == "batch":
        body = b'{"atomic": true, "operations": [{"op": "delete", "key": "a"}]}'
        target = "/v1/batch?timeout=0.5"
        return await http.ask("POST", target, body, Content_Type=JSON)
    return await operation.ask(http, "?timeout=0.5")


async def cut_head(http: Harness, operation: Operation) -> Answer:
    async with http.connect() as connection:
        await connection.send(f"{operation.method} {operation.target} HTTP/1.1\r\nHo".encode())
        return await connection.answer()


async def conditional(http: Harness, operation: Operation) -> Answer:
    await http.ask("PUT", "/v1/kv/{t}a", b"1", Content_Type=JSON)
    if operation.id == "batch":
        write = {"op": "put", "key": "{t}a", "value": 2, "if_absent": True}
        body = json.dumps({"atomic": True, "operations": [write]}).encode()
        return await http.ask("POST", "/v1/batch", body, Content_Type=JSON)
    return await operation.ask(http, If_Match='"9.9.9"')


async def too_large(http: Harness, operation: Operation) -> Answer:
    return await operation.ask(http, Content_Length=str(9 * VALUE_BYTES_MAX))


async def without_room(http: Harness, _: Operation) -> Answer:
    http.node.room_bytes = 0
    return await http.ask("PUT", "/v1/kv/{t}a", bytes(WINDOW_BYTES + 1))


async def not_modified(http: Harness, operation: Operation) -> Answer:
    await http.ask("PUT", "/v1/kv/{t}a", b"1")
    return await operation.ask(http, If_None_Match="*")


async def ranged(http: Harness, operation: Operation, text: str) -> Answer:
    await http.ask("PUT", "/v1/kv/{t}a", b"12345")
    return await operation.ask(http, Range=text)


async def unacceptable(http: Harness, operation: Operation) -> Answer:
    await http.ask("PUT", "/v1/kv/{t}a", b"1", Content_Type=JSON)
    return await operation.ask(http, Accept="image/png")


async def refused(http: Harness, operation: Operation) -> Answer:
    operation.body = b'{"type": "leave", "node": "nobody"}'
    try:
        return await operation.ask(http)
    finally:
        operation.body = CHANGE


async def with_password(http: Harness, operation: Operation) -> Answer:
    http.app.security.guard.is_open = False
    return await operation.ask(http, Authorization="Basic bm90OmhlcmU=")


TRIALS: dict[int, Trial] = {
    200: stored,
    201: plain,
    204: stored,
    206: lambda http, operation: ranged(http, operation, "bytes=1-2"),
    304: not_modified,
    400: lambda http, operation: operation.ask(http, "?nonsense=1"),
    401: with_password,
    403: lambda http, operation: operation.ask(http, Sec_Fetch_Site="cross-site"),
    404: plain,
    406: unacceptable,
    408: cut_head,
    409: refused,
    412: conditional,
    413: too_large,
    414: lambda http, operation: operation.ask(http, "?" + "x" * 17_000),
    415: lambda http, operation: operation.ask(http, Content_Encoding="gzip"),
    416: lambda http, operation: ranged(http, operation, "bytes=9-"),
    417: lambda http, operation: operation.ask(http, Expect="a-miracle"),
    429: lambda http, operation: failing(http, operation, Code.OVERLOADED),
    431: lambda http, operation: operation.ask(http, X="x" * HTTP_HEADER_BYTES_MAX),
    500: plain,
    501: lambda http, operation: operation.ask(http, If_Unmodified_Since="now"),
    503: plain,
    504: lambda http, operation: failing(http, operation, Code.UNKNOWN),
    507: without_room,
}


def check(operation: Operation, answer: Answer) -> None:
    """Assert that the document describes this answer: status, headers, media type and schema."""
    documented = operation.spec["responses"].get(str(answer.status))
    assert documented is not None, (
        f"{operation.id} answered {answer.status}, which is not documented"
    )
    documented = resolved(documented)
    for name in documented["headers"]:
        if name in ("X-Request-Id", "Retry-After", "Content-Range", "ETag"):
            assert name.lower() in answer.headers, name
    for name in ("etag", "x-kv-primary", "retry-after", "content-range", "x-kv-expires-at"):
        if name in answer.headers and answer.status < 400:
            assert name in {header.lower() for header in documented["headers"]}, name
    if "content" not in documented or operation.method == "HEAD":
        turned_away_before_the_method_was_read = answer.status in (408, 503)
        assert answer.body == b"" or turned_away_before_the_method_was_read
        return
    media = answer.headers["content-type"].partition(";")[0]
    media = media if media in documented["content"] else "*/*"
    schema = documented["content"][media].get("schema", {}).get("$ref", "").rpartition("/")[2]
    if media in (JSON, "application/problem+json"):
        schema_of(schema).validate(answer.json)


async def test_the_table_of_a_key_needs_the_key() -> None:
    async with serving() as http:
        assert (await http.ask("GET", "/v1/table")).status == 400


def test_each_schema_has_one_name() -> None:
    """Generators write a class for each name and for each title."""
    schemas = document()["components"]["schemas"]
    assert [name for name, schema in schemas.items() if "$ref" in schema] == []
    assert [name for name, schema in schemas.items() if schema.get("title", name) != name] == []


def test_discriminators_name_schemas_that_exist() -> None:
    """openapi-typescript refused the document."""
    schemas = document()["components"]["schemas"]
    for name in ("PlannedChange", "TopologyChange"):
        for reference in schemas[name]["discriminator"]["mapping"].values():
            assert reference.removeprefix("#/components/schemas/") in schemas


async def test_the_document_is_sent_as_it_is_written() -> None:
    async with serving() as http:
        assert (await http.ask("GET", "/v1/openapi.json")).json == document()


@pytest.mark.long
def test_the_document_is_valid() -> None:
    validate(document())


@pytest.mark.parametrize(
    ("operation", "status"), CASES, ids=[f"{operation.id}-{status}" for operation, status in CASES]
)
async def test_each_documented_status_is_answered(operation: Operation, status: int) -> None:
    settings = {408: QUICK, 503: HttpSettings(connections_max=0)}.get(status, HttpSettings())
    node = BrokenNode() if status == 500 else FakeNode()
    async with serving(FakeNode(), settings, view=node) as http:
        http = replace(http, node=node)
        if status == 503:
            async with http.connect() as connection:
                answer = await connection.answer()
        else:
            answer = await TRIALS[status](http, operation)
        assert answer.status == status
        check(operation, answer)


@pytest.mark.long
async def test_every_status_that_clients_meet_is_documented() -> None:
    """Random valid uses of all operations get only documented statuses."""
    variants: list[tuple[str, dict[str, str]]] = [
        ("", {}),
        ("?timeout=1", {"Accept": "application/msgpack"}),
        ("", {"If_None_Match": "*"}),
        ("", {"If_Match": "*"}),
        ("", {"Range": "bytes=0-0"}),
        ("", {"Idempotency_Key": "same"}),
        ("?values=1", {}),
        ("?ttl=9", {}),
    ]
    async with serving() as http:
        for _ in range(2):
            for operation in operations():
                answers = await asyncio.gather(
                    *(operation.ask(http, query, **headers) for query, headers in variants)
                )
                for answer in answers:
                    check(operation, answer)


def test_the_document_has_every_route_with_its_parameters_and_conditions() -> None:
    components = document()["components"]["parameters"]
    routes = {
        (route.method, path): route
        for path, by in FIXED_PATH_ROUTES.items()
        for route in by.values()
    }
    routes |= {(route.method, "/v1/kv/{key}"): route for route in KEY_ROUTES.values()}
    routes |= {
        ("POST", f"/v1/kv/{{key}}{ending}"): route for ending, route in KEY_SUFFIX_ROUTES.items()
    }
    documented = {
        (operation.method, operation.path): operation
        for operation in operations()
        if operation.method != "HEAD"
    }
    assert set(documented) == set(routes)
    for place, operation in documented.items():
        route = routes[place]
        names = [ref["$ref"].rpartition("/")[2] for ref in operation.spec["parameters"]]
        parameters = [components[name] for name in names]
        assert operation.id == route.operation
        query = {parameter["name"] for parameter in parameters if parameter["in"] == "query"}
        assert query == set(route.parameters)
        headers = {parameter["name"] for parameter in parameters if parameter["in"] == "header"}
        assert {name for name in headers if name.startswith("If-")} == set(route.conditions)


def test_every_problem_is_in_the_document() -> None:
    named = {status for operation in operations() for status in operation.spec["responses"]}
    assert {str(kind.status) for kind in PROBLEMS.values()} - named == {"405"}
    components = document()["components"]
    types = components["schemas"]["Problem"]["properties"]["type"]["enum"]
    assert types == [kind.uri for kind in PROBLEMS.values()]
    for kind in PROBLEMS.values():
        if kind.status != 405:
            shown = components["responses"][str(kind.status)]["description"]
            assert f"`{kind.uri}`: {kind.title}" in shown


def test_the_limits_in_the_document_hold() -> None:
    settings, parameters = HttpSettings(), document()["components"]["parameters"]
    assert parameters["Timeout"]["schema"]["maximum"] == settings.timeout_s_max
    assert f"default is {settings.timeout_s_default:g}" in parameters["Timeout"]["description"]
    assert parameters["Ttl"]["schema"]["oneOf"][0]["maximum"] == TTL_MS_MAX / 1000
    assert parameters["Limit"]["schema"]["maximum"] == LIMIT_MAX
    assert parameters["Limit"]["schema"]["default"] == LIMIT_DEFAULT
