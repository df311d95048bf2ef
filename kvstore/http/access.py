"""Identify the caller of an HTTP request, and refuse what browsers send for pages of other sites.

The caller of the request that is being answered is in `CALLER`, a context variable: operations are
checked where they enter the node (`http.cluster_client`), whatever handler they come from.

A browser sends requests for any page that is open in it, and a page can give its own host name our
address. Two checks keep such pages out, also in clusters without tokens:

* the request must come from a page of this address, or of an origin that ``--cors-origin`` names;
* the host name that the page was loaded from must be one of ours.

Programs that are not browsers are not concerned.
"""

from __future__ import annotations

import socket
from contextvars import ContextVar
from functools import cache
from ipaddress import ip_address
from math import ceil
from typing import TYPE_CHECKING, Final

from kvstore.http.problems import ProblemError
from kvstore.security.access import EVERYTHING, Access, visible
from kvstore.security.guard import Refusal

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping

    from aiohttp import web

    from kvstore.cluster.topology.document import Node as Member
    from kvstore.node.node import Node
    from kvstore.security.node_security import NodeSecurity

CALLER: ContextVar[Access] = ContextVar("CALLER", default=EVERYTHING)

_SAME_SITE: Final = ("same-origin", "none")
_ALLOWED_HEADERS: Final = (
    "Authorization, Content-Digest, Content-Type, Idempotency-Key, If-Match, If-None-Match, "
    "If-Range, Last-Event-ID, Range, Repr-Digest, X-Request-Id"
)
_EXPOSED_HEADERS: Final = (
    "ETag, Content-Range, Repr-Digest, Retry-After, X-Request-Id, X-KV-Expires-At, X-KV-Primary"
)


def identify(request: web.BaseRequest, needs: str, security: NodeSecurity) -> Access:
    """Find out who sends a request, and check that the caller has what its route ``needs``.

    Raises:
        ProblemError: 401 or 403.
    """
    if needs == "nothing":
        return EVERYTHING
    kind, _, token = request.headers.get("Authorization", "").partition(" ")
    if kind and kind.lower() != "bearer":
        raise ProblemError("unauthenticated", "Authorization must be 'Bearer TOKEN'.", headers=_ASK)
    admitted = security.guard.admit(token.strip(), "", request.remote or "?")
    if isinstance(admitted, Refusal):
        if admitted.is_for_now:
            seconds = ceil(admitted.retry_after_s)
            raise ProblemError("unavailable", f"{admitted.detail}.", retry_seconds=seconds)
        headers = dict(_ASK)
        if admitted.retry_after_s:
            headers["Retry-After"] = str(int(admitted.retry_after_s) + 1)
        raise ProblemError("unauthenticated", f"{admitted.detail}.", headers=headers)
    if needs == "admin" and not admitted.admin:
        security.audit.write("refused", by=admitted.name, why="no administrator")
        raise ProblemError("forbidden", f"{admitted.name!r} is no administrator.")
    return admitted


def watchable_prefix(prefix: bytes) -> bytes:
    """Return the part of a prefix that the caller may watch: a watch has one prefix.

    Raises:
        ProblemError: 403, there is none, or there are several.
    """
    caller = CALLER.get()
    readable = visible(caller, prefix)
    if len(readable) == 1:
        return readable[0]
    names = ", ".join(repr(one.decode("utf-8", "replace")) for one in readable[:5])
    possible = f"watch one of {names}" if readable else "none of these keys"
    raise ProblemError("forbidden", f"{caller.name!r} may not watch this prefix: {possible}.")


def is_still_admitted(node: Node) -> bool:
    """Whether the caller's token is still valid. Streams ask this again and again."""
    return node.security.guard.still_admits(CALLER.get())


def check_site(
    request: web.BaseRequest, origins: Collection[str], members: Iterable[Member]
) -> None:
    """Refuse what a browser sends for a page of another site. Only browsers' requests need this.

    Raises:
        ProblemError: 403.
    """
    headers = request.headers
    site, origin = headers.get("Sec-Fetch-Site"), headers.get("Origin")
    if origin is not None and origin in origins:
        return
    host = headers.get("Host", "")
    is_visit = headers.get("Sec-Fetch-Mode") == "navigate" and request.method == "GET"
    is_ours = site in _SAME_SITE if site else origin in (None, f"http://{host}", f"https://{host}")
    if not (is_ours or is_visit):
        raise ProblemError(
            "cross-site",
            "Only pages of this address may send this; --cors-origin admits those of others.",
        )
    name = host.rpartition(":")[0] if host.rpartition(":")[2].isdigit() else host
    if not _is_ours(name.strip("[]").lower(), origins, members):
        raise ProblemError(
            "cross-site",
            f"This node does not go by the name {name!r:.80}; --cors-origin adds a name, such as "
            f"https://{name:.80}.",
        )


def cors_headers(headers: Mapping[str, str], origins: Collection[str]) -> dict[str, str]:
    """Return the headers that let a page of an admitted origin read the answer."""
    origin = headers.get("Origin")
    if origin is None or origin not in origins:
        return {}
    return {
        "Access-Control-Allow-Origin": origin,
        "Access-Control-Expose-Headers": _EXPOSED_HEADERS,
        "Vary": "Origin",
    }


def preflight_headers(headers: Mapping[str, str], origins: Collection[str]) -> dict[str, str]:
    """Return the headers for a preflight: a browser asks before it sends another site's request."""
    allowed = cors_headers(headers, origins)
    if allowed:
        allowed["Access-Control-Allow-Methods"] = "GET, HEAD, PUT, POST, DELETE"
        allowed["Access-Control-Allow-Headers"] = _ALLOWED_HEADERS
        allowed["Access-Control-Max-Age"] = "600"
    return allowed


def _is_ours(name: str, origins: Collection[str], members: Iterable[Member]) -> bool:
    """Whether a host name is ours. An IP address is: other sites can only redirect names to us."""
    try:
        ip_address(name)
    except ValueError:
        pass
    else:
        return True
    if name in ("localhost", _machine()) or name.endswith(".localhost"):
        return True
    known = [member.http_address.rpartition(":")[0] for member in members]
    known += [origin.partition("://")[2].partition(":")[0] for origin in origins]
    return name in known


@cache
def _machine() -> str:
    return socket.gethostname().lower()


_ASK: Final = {"WWW-Authenticate": 'Bearer realm="kvstore"'}
