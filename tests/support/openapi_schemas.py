"""The schemas of the OpenAPI document."""

from openapi_schema_validator import OAS31Validator

from kvstore.http.openapi import document


def schema_of(name: str) -> OAS31Validator:
    return OAS31Validator(
        {"$ref": f"#/components/schemas/{name}", "components": document()["components"]}
    )
