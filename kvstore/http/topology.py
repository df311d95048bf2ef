"""The topology over HTTP: reading it, changing it, planning a change, and watching moves.

Any node can answer and any node can make a change. A change is one of a few records, which differ
by their ``type``. Repeating a change does no harm. A change that is not possible is refused with
409 and the reason, and changes nothing. A plan takes the same body and changes nothing.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import msgspec

from kvstore.cluster.topology.document import TopologyError
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.http.access import CALLER
from kvstore.http.bodies import read_body
from kvstore.http.context import Call, Route, json_answer
from kvstore.http.messages import Answer
from kvstore.http.problems import ProblemError
from kvstore.node.status.placement_records import OperatorChange, PlannedChange

CHANGE_BYTES_MAX: Final = 65_536

_changes: msgspec.json.Decoder[OperatorChange] = msgspec.json.Decoder(OperatorChange)
_planned: msgspec.json.Decoder[PlannedChange] = msgspec.json.Decoder(PlannedChange)


async def topology(call: Call) -> Answer:
    """Return the newest topology that this node knows."""
    return json_answer(call.context.node.operator.topology())


async def change(call: Call) -> Answer:
    """Apply the topology change in the request's body, and respond once it is committed."""
    wanted = await _body(call, _changes)
    timeout_ms = int(1_000 * call.timeout_s)
    by = CALLER.get().name or call.request.remote or "?"
    call.context.node.security.audit.write("topology", by=by, change=repr(wanted))
    with _refusals():
        return json_answer(await call.context.node.operator.change(wanted, timeout_ms))


async def plan(call: Call) -> Answer:
    """Return the data movement that a topology change would cause, without applying it."""
    wanted = await _body(call, _planned)
    node = call.context.node
    with _refusals():
        found = await node.operator.plan(wanted)
        if found.copies and not found.copies_bytes and not node.board.status().slots_held:
            report = await call.context.overview.report()  # this node has no slot to measure
            found = await node.operator.plan(wanted, report.disk_bytes_per_slot)
        return json_answer(found)


async def moves(call: Call) -> Answer:
    """Report the progress of the slots that this node is moving to other nodes."""
    with _refusals():
        return json_answer(await call.context.node.operator.moves())


async def quorums(call: Call) -> Answer:
    """Report which nodes replicate this node's slots, and which failures would stop the slots.

    A slot stops when it loses its quorum.
    """
    with _refusals():
        return json_answer(call.context.node.operator.quorums())


ROUTES: Final = (
    Route("GET", "/v1/cluster/topology", "topology", topology),
    Route("POST", "/v1/cluster/topology", "change_topology", change, ("timeout",), needs="admin"),
    Route("POST", "/v1/cluster/plan", "plan", plan, needs="admin"),
    Route("GET", "/v1/cluster/moves", "moves", moves),
    Route("GET", "/v1/cluster/quorums", "quorums", quorums),
)


async def _body[Change: (OperatorChange, PlannedChange)](
    call: Call, decoder: msgspec.json.Decoder[Change]
) -> Change:
    body = await read_body(call, CHANGE_BYTES_MAX)
    try:
        return decoder.decode(body)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        detail = f"The body is not a valid topology change: {error}."
        raise ProblemError("bad-request", detail) from None


@contextmanager
def _refusals() -> Iterator[None]:
    """Convert the errors of topology operations to HTTP errors (409, 503 or 504)."""
    try:
        yield
    except TopologyError as error:
        raise ProblemError("change-refused", f"{error}.") from None
    except OutcomeUnknown as error:
        raise ProblemError(
            "outcome-unknown", f"{error}. Repeating the change does no harm."
        ) from None
    except Unavailable as error:
        raise ProblemError("unavailable", f"{error}.") from None
