"""The port at which gateways reach a replica. It passes requests on to the engine."""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final

import aiohttp
import msgspec
from aiohttp import web

from kvstore.serving.ports import BODY_BYTES_MAX

if TYPE_CHECKING:
    from kvstore.serving.replica import Replica

REVISION: Final = "X-Revision"
"""The header that says which revision has answered."""

_HEADERS: Final = ("Content-Type", "Retry-After")
"""What a gateway hears of the engine's headers."""


def replica_app(replica: Replica, http: aiohttp.ClientSession) -> web.Application:
    """Return the application of a replica's port."""

    async def answer(request: web.Request) -> web.StreamResponse:
        shown = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
        if not hmac.compare_digest(shown, f"Bearer {replica.secret}".encode()):
            raise web.HTTPForbidden(text="only gateways may ask a replica: ask a gateway")
        return await _pass_on(request, replica, http)

    app = web.Application(client_max_size=BODY_BYTES_MAX)
    app.router.add_post("/v1/{path:[a-z_/]+}", answer)  # it becomes part of the engine's URL
    return app


async def _pass_on(
    request: web.Request, replica: Replica, http: aiohttp.ClientSession
) -> web.StreamResponse:
    """Give a request to the engine, and its answer back as it comes."""
    body = msgspec.json.decode(await request.read())
    engine = replica.engine
    if engine is None:
        raise web.HTTPServiceUnavailable(text="this replica has no engine now")
    with engine.answering():
        response = None
        try:
            url = engine.url(request.path)
            async with http.post(url, json={**body, "model": engine.model}) as answer:
                headers = {
                    name: answer.headers[name] for name in _HEADERS if name in answer.headers
                }
                headers[REVISION] = str(engine.revision)
                response = web.StreamResponse(status=answer.status, headers=headers)
                await response.prepare(request)
                async for piece in answer.content.iter_any():
                    engine.is_silent = False
                    await response.write(piece)
                await response.write_eof()
                return response
        except aiohttp.ClientConnectorError as error:  # it has just died, before this request
            raise web.HTTPServiceUnavailable(text=f"the engine is away: {error}") from error
        except aiohttp.ClientError as error:
            if response is None:
                raise web.HTTPBadGateway(text=f"the engine failed: {error}") from error
            raise  # this cuts the connection, so that the gateway notices
