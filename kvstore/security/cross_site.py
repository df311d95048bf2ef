"""Refuses cross-site requests, and sets CORS headers for origins allowed by ``--cors-origin``.

A browser sends requests for any page that is open in it, and a page can give its own host name our
address (DNS rebinding). Two checks keep such pages out, also where no token is asked for:

* the request must come from a page of this address, or of an admitted origin;
* the host name that the page was loaded from must be one of ours.

A page can hide that a browser sends its request. So a server that only loopback protects makes the
second check for every caller. The nodes and the model gateway both use this.
"""

import socket
from collections.abc import Collection, Iterable, Mapping
from functools import cache
from typing import NamedTuple

from kvstore.common.setting_values import ip_address


class Cors(NamedTuple):
    """The CORS policy of one kind of server: the methods and headers allowed across origins."""

    methods: str
    request_headers: str
    response_headers: str

    def headers(self, request: Mapping[str, str], origins: Collection[str]) -> dict[str, str]:
        """Return the CORS headers for a response; empty if the request's origin is not allowed."""
        origin = request.get("Origin")
        if origin is None or origin not in origins:
            return {}
        return {
            "Access-Control-Allow-Origin": origin,
            "Access-Control-Expose-Headers": self.response_headers,
            "Vary": "Origin",
        }

    def preflight(self, request: Mapping[str, str], origins: Collection[str]) -> dict[str, str]:
        """Return the response headers for a CORS preflight request."""
        allowed = self.headers(request, origins)
        if not allowed:
            return {}
        return allowed | {
            "Access-Control-Allow-Methods": self.methods,
            "Access-Control-Allow-Headers": self.request_headers,
            "Access-Control-Max-Age": "600",
        }


def refusal(
    method: str, headers: Mapping[str, str], origins: Collection[str], names: Iterable[str] = ()
) -> str | None:
    """Check an HTTP request for cross-site attacks; return why it is refused, or None if allowed.

    Args:
        method: The request's HTTP method.
        headers: The request's headers.
        origins: The allowed origins, such as ``https://app.example.com``. Their host names count as
            names of this server.
        names: Additional host names under which browsers are allowed to reach this server.
    """
    site = headers.get("Sec-Fetch-Site")
    origin = headers.get("Origin")
    if origin is not None and origin in origins:
        return None
    host = headers.get("Host", "")
    is_navigation = headers.get("Sec-Fetch-Mode") == "navigate" and method == "GET"
    own_origins = None, f"http://{host}", f"https://{host}"
    is_same_origin = site in ("same-origin", "none") if site else origin in own_origins
    if not (is_same_origin or is_navigation):
        return (
            "Only pages from the same origin may send this request; allow other origins with "
            "--cors-origin."
        )
    return host_refusal(host, origins, names)


def host_refusal(host: str, origins: Collection[str], names: Iterable[str] = ()) -> str | None:
    """Return why a request with this ``Host`` header is refused, or None if it is allowed.

    The other arguments are those of `refusal`.
    """
    without_port, _, port = host.rpartition(":")
    name = without_port if port.isdigit() else host
    if not _is_own_host_name(name.strip("[]").lower(), origins, names):
        return (
            f"This server does not accept the host name {name!r:.80}; --cors-origin adds a name, "
            f"such as https://{name:.80}."
        )
    return None


def _is_own_host_name(name: str, origins: Collection[str], names: Iterable[str]) -> bool:
    """Return whether `name`, from a request's Host header, is an accepted name for this server.

    This check stops DNS rebinding, in which an attacker points their own host name at this server.
    That attack needs a name, so any IP address is accepted. The accepted names are localhost and
    its subdomains, the machine's name, the extra host names in `names`, and the hosts of the
    allowed CORS `origins`.
    """
    return (
        ip_address(name) is not None
        or name in ("localhost", _machine_name(), *names)
        or name.endswith(".localhost")
        or name in (origin.partition("://")[2].partition(":")[0] for origin in origins)
    )


@cache
def _machine_name() -> str:
    return socket.gethostname().lower()
