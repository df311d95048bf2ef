"""Refuses cross-site requests (`security.cross_site`).

A gateway that asks for keys is safe from them, as other pages have no key.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from aiohttp import web

from kvstore.security import cross_site
from kvstore.serving.problems import Problem

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

_CORS: Final = cross_site.Cors(
    "GET, POST", "*, Authorization", "X-Replica, X-Revision, Retry-After"
)


class Sites:
    """The pages that may ask a gateway.

    Args:
        origins: Such as ``https://app.example.com``; their host names are also ours.
        has_keys: Whether callers must have a key.
    """

    def __init__(self, origins: Collection[str], *, has_keys: bool) -> None:
        self._origins = frozenset(origins)
        self._has_keys = has_keys

    def headers(self, headers: Mapping[str, str]) -> dict[str, str]:
        """Return the headers that let a page of an admitted origin read an answer."""
        return _CORS.headers(headers, self._origins)

    def preflight(self, headers: Mapping[str, str]) -> web.Response:
        """Answer a browser that asks whether it may send a cross-site request."""
        return web.Response(status=204, headers=_CORS.preflight(headers, self._origins))

    def check(self, request: web.BaseRequest) -> None:
        """Refuse a cross-site request.

        Raises:
            Problem: it is such a request.
        """
        headers = request.headers
        if self._has_keys or not ("Origin" in headers or "Sec-Fetch-Site" in headers):
            return
        if why := cross_site.refusal(request.method, headers, self._origins):
            raise Problem(HTTPStatus.FORBIDDEN, why, "cross_site")
