"""The dashboard: static pages, and one stream that keeps them up to date.

A browser that opens the port gets the dashboard; other programs get a list of links. The pages are
files of this package. They load nothing from other sites, and a header forbids the browser to do
so.
"""

import asyncio
import gzip
import time
from contextlib import suppress
from functools import cache
from pathlib import Path, PurePath
from typing import Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import web
from aiohttp_sse import EventSourceResponse

from kvstore.http.access import CALLER, is_still_admitted
from kvstore.http.context import Call, Route
from kvstore.http.frontpage import FRONT_PAGE
from kvstore.http.messages import Answer
from kvstore.http.overview import INTERVAL_S
from kvstore.http.problems import ProblemError
from kvstore.http.settings import HttpSettings
from kvstore.http.watching import head_of_stream

_FOLDER: Final = Path(__file__).parent / "ui"
_TYPES: Final = {
    ".css": "text/css; charset=utf-8",
    ".html": "text/html; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
_POLICY: Final = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; "
    "connect-src 'self'{control}; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
)

HISTORY_OVERLAP_S: Final = 15
"""Seconds of history that each dashboard update repeats, because a busy node reports late."""


@cache
def _pages() -> dict[str, bytes]:
    """Read the dashboard's static files (about 120 KB), and return their contents by path."""
    found = (file for file in _FOLDER.rglob("*") if file.suffix in _TYPES)
    return {file.relative_to(_FOLDER.parent).as_posix(): file.read_bytes() for file in found}


async def page(call: Call) -> Answer:
    """Serve the HTTP port's front page (``/``), or one of the dashboard's static files."""
    return page_for(call.request, call.context.settings)


def page_for(request: web.BaseRequest, settings: HttpSettings) -> Answer:
    """Return a static page. At `/`, browsers get the dashboard, other clients a list of links."""
    if request.path != "/":
        return _file(request, settings, request.path.lstrip("/"))
    if "text/html" in request.headers.get("Accept", ""):
        return _file(request, settings, "ui/index.html")
    policy = "default-src 'none'; style-src 'unsafe-inline'"
    headers = {"Content-Type": _TYPES[".html"], "Content-Security-Policy": policy}
    return Answer(body=FRONT_PAGE, headers=headers | {"Vary": "Accept"})


@cache
def _compressed(path: str) -> bytes:
    return gzip.compress(_pages()[path])


def _file(request: web.BaseRequest, settings: HttpSettings, path: str) -> Answer:
    body = _pages().get(path)
    if body is None:
        raise ProblemError("unknown-path", f"{path!r:.120} is unknown; see /v1/openapi.json.")
    # `kvstore up` has another port after each restart, which an open page must still reach. So the
    # policy allows any port, but only the folder of its control URL.
    control = urlsplit(settings.control_url)
    folder = control.path.rpartition("/")[0]
    source = f" http://{control.hostname}:*{folder}/" if folder else ""
    headers = {
        "Content-Type": _TYPES[PurePath(path).suffix],
        "Content-Security-Policy": _POLICY.format(control=source),
        "Referrer-Policy": "no-referrer",
        "X-Content-Type-Options": "nosniff",
        "Vary": "Accept, Accept-Encoding",
    }
    if "gzip" in request.headers.get("Accept-Encoding", ""):
        body = _compressed(path)
        headers["Content-Encoding"] = "gzip"
    return Answer(body=body, headers=headers)


async def live(call: Call) -> Answer | web.StreamResponse:
    """Stream the cluster's state as server-sent events: first in full, then updates each second."""
    if call.request.method == "HEAD":
        return head_of_stream()
    overview = call.context.overview
    since_s = 0
    is_first = True
    response = EventSourceResponse(headers=call.stream_headers, sep="\n")
    response.force_close()
    while True:
        snapshot = await overview.snapshot(since_s)
        caller = CALLER.get()
        snapshot |= {"complete": is_first, "control": call.context.settings.control_url or None}
        snapshot["caller"] = {"name": caller.name, "admin": caller.admin, "write": caller.write}
        if is_first:
            await response.prepare(call.request)
        is_first = False
        since_s = int(time.time()) - HISTORY_OVERLAP_S
        with suppress(ConnectionError):
            await response.send(msgspec.json.encode(snapshot).decode())
        await asyncio.sleep(INTERVAL_S)
        if call.request.transport is None or not is_still_admitted(call.context.node):
            return response


ROUTES: Final = (
    Route("GET", "/", "front_page", page, needs="nothing"),
    Route("GET", "/v1/cluster/live", "cluster_live", live),
)

PAGE: Final = Route("GET", "/ui/", "page", page, needs="nothing")
"""The route for all paths below ``/ui/``."""
