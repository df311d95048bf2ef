"""Lightweight request and response classes, which avoid Python calls on the hot path.

Most handlers return an `Answer`, whose body is in memory, and which is sent in one piece. Streamed
responses use aiohttp's classes.
"""

import time
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final

import msgspec
from aiohttp import web
from aiohttp.http import HttpVersion11, RawRequestMessage

FIELD_OVERHEAD_BYTES: Final = 4
"""Size of the colon, space and line end of a header field."""

_PHRASES: Final = {status.value: f"{status.value} {status.phrase}" for status in HTTPStatus}


class Request(web.BaseRequest):
    """An aiohttp request that also exposes the parsed request line and headers as `head`.

    Reading a field of `head` is a plain attribute access, which is faster than the properties of
    the base class.
    """

    ATTRS = web.BaseRequest.ATTRS | {"head"}

    def __init__(self, head: RawRequestMessage, *arguments: Any, **options: Any) -> None:
        super().__init__(head, *arguments, **options)
        self.head = head


class Answer(msgspec.Struct):
    """An HTTP response whose body is in memory.

    Attributes:
        status: The status code.
        headers: The headers, except `Content-Length`, `Date` and `Connection`, which `encode` adds.
        body: The content. In response to a HEAD request, only its length is sent.
        is_stream: True if this answers a HEAD request for a stream, whose length is unknown.
        keep_alive: False closes the connection after this answer.
        awaits_body: Whether the unread rest of the request's body is discarded however long it is.
            Some clients, such as `urllib`, read no response until they have sent everything.
        request_id: The id that identifies the request in the server's and the client's logs.
    """

    status: int = 200
    headers: dict[str, str] = {}
    body: bytes = b""
    keep_alive: bool = True
    is_stream: bool = False
    request_id: str = ""
    awaits_body: bool = False

    def encode(self, head: RawRequestMessage | None, *, stays_open: bool) -> bytes:
        """Serialize the response: status line, headers and body.

        Args:
            head: The head of the request; None if it could not be read.
            stays_open: Whether the connection stays open for further requests.
        """
        lines = [f"{name}: {value}\r\n" for name, value in self.headers.items()]
        if "Cache-Control" not in self.headers:
            lines.append("Cache-Control: no-store\r\n")  # or a proxy may keep even a 404
        version = "1.1"
        body = self.body
        has_content = self.status not in (204, 304)  # RFC 9110, 8.6
        if has_content and not self.is_stream:
            lines.append(f"Content-Length: {len(body)}\r\n")
        if not stays_open:
            lines.append("Connection: close\r\n")
        if head is not None:
            if head.version < HttpVersion11:
                version = "1.0"
                if stays_open:
                    lines.append("Connection: keep-alive\r\n")
            if head.method == "HEAD":
                body = b""
        first = f"HTTP/{version} {_PHRASES[self.status]}\r\nX-Request-Id: {self.request_id}\r\n"
        return f"{first}{_server_and_date(int(time.time()))}{''.join(lines)}\r\n".encode() + body


@lru_cache(1)
def _server_and_date(unix_s: int) -> str:
    """Return the `Server` and `Date` header lines, cached for the current second."""
    return f"Server: kvstore\r\nDate: {formatdate(unix_s, usegmt=True)}\r\n"
