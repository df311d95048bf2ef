"""`GET /v1/table`: the table that a key belongs to, so that a page can say so before an edit."""

from typing import Final

from kvstore.cluster.operations import Absent, Delete, Found, Get
from kvstore.cluster.records import is_manifest
from kvstore.common.table_keys import DEFINITION, is_definition
from kvstore.http.access import CALLER
from kvstore.http.context import Call, Route, json_answer
from kvstore.http.keys import open_record
from kvstore.http.messages import Answer
from kvstore.http.problems import ProblemError, failure
from kvstore.security.access import EVERYTHING, refusal


async def table(call: Call) -> Answer:
    """Name the table whose indexes a write of `?key=` would bypass, if there is one.

    The caller must be allowed to write the key, and learns only what the refusal of that write
    would say. So the definition is read with the node's own permissions.
    """
    key = call.query.get("key")
    if not key:
        raise ProblemError("bad-parameter", "'key' is missing or empty.")
    if refused := refusal(CALLER.get(), Delete(key, None)):
        raise failure(refused)
    for name in call.context.node.possible_tables(key):
        packed = await _read_as_node(call, name + DEFINITION)
        if is_definition(name + DEFINITION, packed):
            return json_answer({"table": name.decode(errors="replace")})
    return json_answer({"table": None})


async def _read_as_node(call: Call, key: bytes) -> bytes:
    """Return the packed value of a key; empty if the key is absent or has a large value."""
    with CALLER.set(EVERYTHING):
        result = await call.context.client.call_one(Get(key), call.timeout_s)
    if isinstance(result, Found):
        return b"" if is_manifest(result.record) else open_record(result.record).value
    if isinstance(result, Absent):
        return b""
    raise failure(result)


ROUTES: Final = (Route("GET", "/v1/table", "table", table, ("key",)),)
