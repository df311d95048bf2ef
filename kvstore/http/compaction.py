"""Starts a compaction of this node's store, and reports its progress (`kvstore compact`)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from kvstore.http.access import CALLER
from kvstore.http.context import Call, Route, json_answer

if TYPE_CHECKING:
    from kvstore.http.messages import Answer


async def start(call: Call) -> Answer:
    """Start a compaction unless a requested one is running, and respond without waiting."""
    node = call.context.node
    node.security.audit.write("compact", by=CALLER.get().name or call.request.remote or "?")
    node.engine.compact()
    return json_answer(node.engine.compaction_status())


async def progress(call: Call) -> Answer:
    """Report the progress of the last requested compaction."""
    return json_answer(call.context.node.engine.compaction_status())


ROUTES: Final = (
    Route("GET", "/v1/cluster/compaction", "compaction", progress, needs="admin"),
    Route("POST", "/v1/cluster/compaction", "compact", start, needs="admin"),
)
