"""The HTTP port of a gateway: OpenAI's interface, metrics, and a page to chat."""

from __future__ import annotations

from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import web
from prometheus_client.exposition import CONTENT_TYPE_LATEST

from kvstore.serving.callers import unknown_model
from kvstore.serving.ports import BODY_BYTES_MAX
from kvstore.serving.problems import Problem

if TYPE_CHECKING:
    from collections.abc import Mapping

    from kvstore.serving.gateway import Answer, Gateway
    from kvstore.serving.sites import Sites

_PAGE_FILES: Final = {file.name: file for file in Path(__file__).with_name("page").iterdir()}

_PAGE_HEADERS: Final = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
}


class HttpApi:
    """Answers HTTP requests with a gateway.

    Args:
        gateway: What finds the answers.
        sites: The web pages that may ask.
    """

    def __init__(self, gateway: Gateway, sites: Sites) -> None:
        self._gateway = gateway
        self._sites = sites

    def app(self) -> web.Application:
        """Return the application for the port."""
        app = web.Application(client_max_size=BODY_BYTES_MAX, middlewares=[self._answer])
        app.router.add_post("/v1/chat/completions", self._complete)
        app.router.add_post("/v1/completions", self._complete)
        app.router.add_get("/v1/models", self._models)
        app.router.add_get("/v1/models/{name:.+}", self._model)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/health", _health)
        app.router.add_get("/", _page)
        app.router.add_get("/page/{name}", _page)
        return app

    @web.middleware
    async def _answer(self, request: web.Request, handler: Any) -> web.StreamResponse:
        """Answer errors in the form that clients of OpenAI's interface expect."""
        if request.method == "OPTIONS":
            return self._sites.preflight(request.headers)
        try:
            if handler is not _page:
                self._sites.check(request)
            response: web.StreamResponse = await handler(request)
        except Problem as problem:
            response = _json(problem.body, problem.status, problem.headers)
        except web.HTTPError as error:
            message = f"{request.method} {request.path:.200}: {error.reason}"
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.METHOD_NOT_ALLOWED):
                message += "; there are /v1/chat/completions, /v1/completions and /v1/models"
            response = _json(Problem(HTTPStatus(error.status), message).body, error.status)
        if not response.prepared:
            response.headers.update(self._sites.headers(request.headers))
        return response

    async def _complete(self, request: web.Request) -> web.StreamResponse:
        try:
            body = msgspec.json.decode(await request.read())
        except msgspec.DecodeError as error:
            raise Problem(HTTPStatus.BAD_REQUEST, f"this is no JSON: {error}") from error
        path = request.path.removeprefix("/v1/")
        async with self._gateway.ask(path, body, _authorization(request)) as answer:
            if answer.document is not None:
                return _json(answer.document, answer.status, answer.headers)
            return await _stream(request, answer, self._sites.headers(request.headers))

    async def _models(self, request: web.Request) -> web.Response:
        names = await self._gateway.models(_authorization(request))
        return _json({"object": "list", "data": [_about(name) for name in names]})

    async def _model(self, request: web.Request) -> web.Response:
        name = request.match_info["name"]
        if name not in await self._gateway.models(_authorization(request)):
            raise unknown_model(name)
        return _json(_about(name))

    async def _metrics(self, request: web.Request) -> web.Response:
        text = await self._gateway.exposition(_authorization(request))
        return web.Response(body=text, headers={"Content-Type": CONTENT_TYPE_LATEST})


async def _health(_: web.Request) -> web.Response:
    return web.Response(text="ok\n")


async def _page(request: web.Request) -> web.StreamResponse:
    file = _PAGE_FILES.get(request.match_info.get("name", "index.html"))
    if file is None:
        raise web.HTTPNotFound
    return web.FileResponse(file, headers=_PAGE_HEADERS)


async def _stream(
    request: web.Request, answer: Answer, headers: Mapping[str, str]
) -> web.StreamResponse:
    about = {"Content-Type": "text/event-stream; charset=utf-8", "Cache-Control": "no-cache"}
    response = web.StreamResponse(headers={**about, **answer.headers, **headers})
    await response.prepare(request)
    async for event in answer.events():
        await response.write(b"data: %b\n\n" % msgspec.json.encode(event))
    await response.write(b"data: [DONE]\n\n")
    await response.write_eof()
    return response


def _about(model: str) -> dict[str, Any]:
    return {"id": model, "object": "model", "created": 0, "owned_by": "ringkv"}


def _authorization(request: web.Request) -> str:
    return request.headers.get("Authorization", "")


def _json(
    document: Any, status: int = 200, headers: Mapping[str, str] | None = None
) -> web.Response:
    return web.Response(
        body=msgspec.json.encode(document),
        status=status,
        headers=headers,
        content_type="application/json",
    )
