"""The schemas of the OpenAPI document."""

from __future__ import annotations

from openapi_schema_validator import OAS31Validator

from kvstore.http.openapi import document


def schema_of(name: str) -> OAS31Validator:
    return OAS31Validator(
        {"$ref": f"#/components/schemas/{name}", "components": document()["components"]}
    )
