"""The reports of `kvstore top` and `kvstore du` over HTTP, which the dashboard shows as bars."""

from typing import Final

from kvstore.client.usage.load import Load, find_owners
from kvstore.client.usage.reports import ROWS_DEFAULT, report_json
from kvstore.client.usage.sizes import measure
from kvstore.errors import BadRequest, CorruptValue
from kvstore.http.access import identify
from kvstore.http.context import Call, Route, prefix_of
from kvstore.http.forms import JSON
from kvstore.http.messages import Answer
from kvstore.http.problems import ProblemError


async def top(call: Call) -> Answer:
    """Sample all nodes for a second, and report the busiest keys, prefixes and clients."""
    load = Load(prefix_of(call.query))
    samples = await call.context.overview.samples()
    client = call.context.client
    deadline = client.core.now() + call.timeout_s
    load.add(samples, await client.run(find_owners(client.core, deadline, samples)))
    return Answer(body=report_json(load.report(ROWS_DEFAULT)), headers={"Content-Type": JSON})


async def du(call: Call) -> Answer:
    """Report the number and size of the keys under `?prefix=` that the caller may read."""
    prefix = prefix_of(call.query)
    timeout_s = call.timeout_s
    client = call.context.client
    core = client.core
    async with call.context.measuring:
        await client.run(core.refresh(core.now() + timeout_s))  # to name missing nodes correctly
        try:
            report = await client.run(measure(core, core.now() + timeout_s, prefix, ROWS_DEFAULT))
        except BadRequest as error:
            raise ProblemError("bad-parameter", f"{error}.") from None
        except CorruptValue as error:
            raise ProblemError("corrupt-value", f"{error}.") from None
    identify(call.request, "token", call.context.node.security)  # it may be revoked by now
    return Answer(body=report_json(report), headers={"Content-Type": JSON})


ROUTES: Final = (
    Route("GET", "/v1/cluster/top", "top", top, ("prefix",), needs="admin"),
    Route("GET", "/v1/cluster/du", "du", du, ("prefix", "timeout")),
)
