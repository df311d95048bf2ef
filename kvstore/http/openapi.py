"""The interface as an OpenAPI 3.1 document, at `/v1/openapi.json`.

The document is a file, written by hand because it is the API contract. Only the schemas of the
structs that show a node and its cluster are added here: msgspec derives them, so they always agree.
`tests/http/test_openapi.py` compares the document with a running server: it asks for every status,
and fails on any status, parameter, limit or kind of problem that is missing there.
"""

from functools import cache
from importlib.resources import files
from typing import Any, Final

import msgspec

from kvstore.client.usage.load import LoadReport
from kvstore.client.usage.sizes import SizeReport
from kvstore.http.context import Call, Route
from kvstore.http.forms import JSON
from kvstore.http.messages import Answer
from kvstore.node.status.cluster_report import ClusterReport
from kvstore.node.status.placement_records import (
    MovesStatus,
    OperatorChange,
    PlannedChange,
    PlanStatus,
    QuorumsStatus,
    TopologyStatus,
)
from kvstore.node.status.status_records import NodeStatus, SlotStatus

_REF: Final = "#/components/schemas/"

_STRUCTS: Final[dict[str, Any]] = {
    "ClusterReport": ClusterReport,
    "LoadReport": LoadReport,
    "MovesStatus": MovesStatus,
    "Node": NodeStatus,
    "PlanStatus": PlanStatus,
    "PlannedChange": PlannedChange,
    "QuorumsStatus": QuorumsStatus,
    "SizeReport": SizeReport,
    "Slot": SlotStatus,
    "TopologyChange": OperatorChange,
    "TopologyStatus": TopologyStatus,
}
"""The schemas that msgspec derives, by the name that the file uses."""


async def openapi(call: Call) -> Answer:
    """Handle `GET /v1/openapi.json`."""
    return document_answer()


def document_answer() -> Answer:
    """Return a response with the OpenAPI document. This also works during startup."""
    return Answer(body=_document_bytes(), headers={"Content-Type": JSON})


ROUTES: Final = (Route("GET", "/v1/openapi.json", "openapi", openapi, needs="nothing"),)


@cache
def document() -> dict[str, Any]:
    """Return the complete OpenAPI document, which is cached; treat it as read-only."""
    text = files("kvstore.http").joinpath("openapi.json").read_bytes()
    whole: dict[str, Any] = msgspec.json.decode(text)
    whole["components"]["schemas"] |= _schemas()
    for methods in whole["paths"].values():
        if "head" in methods:
            methods["head"]["responses"] = {
                status: _without_content(response, whole["components"]["responses"])
                for status, response in methods["head"]["responses"].items()
            }
    return whole


def _schemas() -> dict[str, Any]:
    """Return the JSON schemas of the API's structs and their nested types, each under one name.

    No schema is only a ``$ref`` to another: OpenAPI code generators would emit its class twice.
    """
    named, parts = msgspec.json.schema_components(_STRUCTS.values(), ref_template=_REF + "{name}")
    names = {}
    for name, schema in zip(_STRUCTS, named, strict=True):
        if "$ref" in schema:
            names[schema["$ref"].removeprefix(_REF)] = name
        else:
            parts[name] = schema
    text = msgspec.json.encode(parts).decode()
    for old, new in names.items():  # discriminators have references too
        text = text.replace(f'"{_REF}{old}"', f'"{_REF}{new}"')
    return {
        names.get(name, name): schema | {"title": names.get(name, name)}
        for name, schema in msgspec.json.decode(text).items()
    }


def _without_content(response: dict[str, Any], shared: dict[str, Any]) -> dict[str, Any]:
    """Return an OpenAPI response object without its ``content``, for a HEAD operation.

    If `response` is a ``$ref``, it is looked up in `shared`, the document's reusable responses.
    """
    whole = shared[response["$ref"].rpartition("/")[2]] if "$ref" in response else response
    return {name: part for name, part in whole.items() if name != "content"}


@cache
def _document_bytes() -> bytes:
    return msgspec.json.encode(document())
