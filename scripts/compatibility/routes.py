"""Record the routes of a node and of the model gateway."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from scripts.compatibility.record import Item, Record

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path


def record_node_routes(document: dict[str, Any]) -> Record:
    """Record the routes of a node's OpenAPI document, which its tests compare with the server."""
    record: Record = {}
    for path, methods in document["paths"].items():
        for method in methods.keys() & {"get", "head", "put", "post", "patch", "delete"}:
            operation = methods[method]
            item = record[f"node: {method.upper()} {path}"] = Item()
            parameters = [*methods.get("parameters", ()), *operation.get("parameters", ())]
            for parameter in (_resolved(document, each) for each in parameters):
                name = f"the {parameter['in']} parameter {parameter['name']}"
                values = _resolved(document, parameter.get("schema", {})).get("enum", ())
                item.offers |= {f"takes {name}", *(f"takes {name}={value}" for value in values)}
                if parameter.get("required"):
                    item.demands.add(f"needs {name}")
            item.offers.update(_contents(document, "takes", operation.get("requestBody", {})))
            for status, response in operation["responses"].items():
                if status.startswith("2"):
                    item.offers.update(_contents(document, "answers with", response))
    return record


def record_gateway_routes(package: Path) -> Record:
    """Record the model gateway's HTTP routes and gRPC methods, as its source declares them."""
    record: Record = {}
    for file in package.glob("serving/**/*.py"):
        routes = re.findall(r'(?:\.add_|web\.)(get|post|put|delete)\(\s*"(/.*?)"', file.read_text())
        for method, path in routes:
            record[f"model gateway: {method.upper()} {re.sub('{.*?}', '{}', path)}"] = Item()
    for file in package.glob("serving/**/*.proto"):
        for name, messages in re.findall(r"rpc (\w+)(.*);", file.read_text()):
            record[f"model gateway: rpc {name}"] = Item({f"has the messages {messages}"})
    return record


def _resolved(document: dict[str, Any], part: dict[str, Any]) -> dict[str, Any]:
    found = document
    for step in part.get("$ref", "").split("/")[1:]:
        found = found[step]
    return _resolved(document, found) if "$ref" in part else part


def _fields(document: dict[str, Any], schema: Any, prefix: str = "") -> Iterator[str]:
    if not isinstance(schema, dict) or prefix.count(".") > 4:  # schemas may be recursive
        return
    schema = _resolved(document, schema)
    for name, inner in schema.get("properties", {}).items():
        yield prefix + name
        yield from _fields(document, inner, f"{prefix}{name}.")
    others = (each for key in ("oneOf", "anyOf", "allOf") for each in schema.get(key, ()))
    for inner in (schema.get("items"), *others):
        yield from _fields(document, inner, prefix)


def _contents(document: dict[str, Any], verb: str, message: dict[str, Any]) -> Iterator[str]:
    for media_type, content in _resolved(document, message).get("content", {}).items():
        yield f"{verb} {media_type}"
        yield from (f"{verb} the field {name}" for name in _fields(document, content.get("schema")))
