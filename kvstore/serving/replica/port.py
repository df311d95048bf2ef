"""The port at which gateways reach a replica. It passes requests on to the engine.

Only the name of the model is replaced. The rest of a request, and all of an answer, pass as bytes.
"""

import hmac
import re
import time
from functools import partial
from typing import Final

import aiohttp
import msgspec
from aiohttp import web

from kvstore.serving.calls import decode_fields
from kvstore.serving.headers import REQUEST_HEADERS, REVISION
from kvstore.serving.ports import BODY_BYTES_MAX
from kvstore.serving.replica.engine import Engine
from kvstore.serving.replica.replica import Replica

_ANSWER_HEADERS: Final = ("Content-Type", "Retry-After")
"""The engine's response headers that are forwarded to the gateway."""

_ADDED_BYTES_MAX: Final = 1_048_576
"""Extra request size allowed for a gateway's additions, such as a partial answer to continue."""

_ERROR: Final = re.compile(rb'"error": ?[{"]')
"""Matches an error in a response. vLLM reports failures inside a stream, after status 200."""


def replica_app(replica: Replica) -> web.Application:
    """Return the aiohttp application that forwards gateways' requests to the replica's engine."""
    expected = f"Bearer {replica.secret}".encode()

    async def answer(request: web.Request) -> web.StreamResponse:
        shown = request.headers.get("Authorization", "").encode("utf-8", "surrogateescape")
        if not hmac.compare_digest(shown, expected):
            raise web.HTTPForbidden(
                text="only gateways may call a replica: send the request to a gateway"
            )
        try:
            fields = decode_fields(await request.read())
            name = msgspec.json.decode(fields.get("model", b"null"))
        except (ValueError, RecursionError) as error:
            raise web.HTTPBadRequest(text=f"this is not a JSON object: {error}") from error
        engine = replica.engine
        if engine is None or engine.failure:
            raise web.HTTPServiceUnavailable(text="this replica has no engine now")
        if name in (replica.model, None):
            name = engine.name
        elif name not in engine.names:
            raise web.HTTPServiceUnavailable(text=f"this engine has no model {name!r:.200}")
        # Engines in Go, such as Ollama, would also take the model's name from a field "Model".
        kept = {key: raw for key, raw in fields.items() if key == "model" or key.lower() != "model"}
        with engine.answering(abort=partial(_disconnect, request)):
            return await _forward(request, msgspec.json.encode({**kept, "model": name}), engine)

    app = web.Application(client_max_size=BODY_BYTES_MAX + _ADDED_BYTES_MAX)
    app.router.add_post("/v1/{path:[a-z_/]+}", answer)  # it becomes part of the engine's URL
    return app


def _disconnect(request: web.Request) -> None:
    """Abort a gateway's request by closing its connection, which also cancels its handler."""
    if request.transport is not None:
        request.transport.close()


async def _forward(request: web.Request, body: bytes, engine: Engine) -> web.StreamResponse:
    """Forward a request to the engine, and stream the response back."""
    asked = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
    try:
        answer = await engine.api.post(request.match_info["path"], body, asked)
    except aiohttp.ClientError as error:
        engine.suspect()
        if isinstance(error, aiohttp.ClientConnectorError):  # the request never reached the engine
            raise web.HTTPServiceUnavailable(text=f"the engine is unreachable: {error}") from error
        raise web.HTTPBadGateway(text=f"the engine failed: {error}") from error
    async with answer:
        headers = {name: answer.headers[name] for name in _ANSWER_HEADERS if name in answer.headers}
        headers[REVISION] = str(engine.revision)
        if answer.status >= 500:
            engine.suspect()
        response = web.StreamResponse(status=answer.status, headers=headers)
        try:
            await response.prepare(request)
            await _copy(answer, response, engine)
        except aiohttp.ClientError, ConnectionError:
            if request.transport is not None:  # otherwise the gateway has disconnected
                engine.suspect()
                request.transport.close()  # the gateway must see that the body is incomplete
        return response


async def _copy(
    answer: aiohttp.ClientResponse, response: web.StreamResponse, engine: Engine
) -> None:
    """Stream the engine's response body to the gateway.

    Each chunk of generated output counts as a sign of life, and updates `Engine.seen_at`.
    """
    is_good = answer.status == 200
    # An engine sends the first chunk of a stream before it computes anything.
    shows_progress = is_good and answer.content_type != "text/event-stream"
    while True:
        piece = await answer.content.readany()
        if _ERROR.search(piece):
            engine.suspect()
        elif shows_progress and piece and not piece.startswith(b"data: [DONE]"):
            engine.seen_at = time.monotonic()
        if answer.content.at_eof():
            await response.write_eof(piece)
            return
        shows_progress = is_good
        await response.write(piece)
