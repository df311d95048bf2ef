"""`GET /v1/watch`: the changes of the keys with a prefix, as server-sent events.

A resume token holds a position in every slot of the prefix, usually in all slots, so it may be much
longer than a change (`watch.tokens`). Therefore a message carries several changes, a JSON array,
and one ``id``, the token after all of them. It is sent when its changes are as long as the token,
or `BATCH_DELAY_S` after the first change. A browser takes over the ``id`` only with the whole
message. So the changes that it has handled always agree with the place where it resumes.

========== ==============================================================================
event      data
========== ==============================================================================
started    ``{}``: the watch has begun; its id resumes even if nothing ever happens
(message)  an array of changes: type, key, slot, and for a put value and version
end        ``{"detail": ...}``: the node ends the stream; connect again with the last id
========== ==============================================================================

A quiet stream gets messages with a newer ``id`` and an empty array. They need that data, because
many libraries ignore the ``id`` of a message without any.

A "reset" among the changes has ``slots``: forget the keys of these slots, their present state
follows. A "corrupt" one has a ``detail`` that names its key: the stored value cannot be decoded.
"""

import asyncio
from contextlib import suppress
from typing import Final

from aiohttp import web
from aiohttp_sse import EventSourceResponse

from kvstore.errors import BadRequest, KVError
from kvstore.http.access import is_still_admitted, watchable_prefix
from kvstore.http.context import Call, Route, prefix_of, single_header
from kvstore.http.messages import Answer
from kvstore.http.problems import ProblemError
from kvstore.http.shared_watch import Reader
from kvstore.system.sockets import unsent_bytes
from kvstore.values.json import dump_json

PING_S: Final = 10.0
"""Seconds between keep-alive comments, which keep proxies from closing the connection and let both
sides notice a disconnect."""

SEND_TIMEOUT_S: Final = 10.0
"""Seconds after which a client that reads nothing is disconnected."""

PROGRESS_CHECKS: Final = 10
"""How often within `SEND_TIMEOUT_S` a waiting write checks whether the client has read anything."""

TCP_TIMEOUT_S: Final = 30.0
"""TCP timeout: seconds without any acknowledgement after which the kernel drops a connection.

This is longer than `SEND_TIMEOUT_S`. Otherwise the kernel would often be first: it counts from the
moment when its own buffers are full, and cannot tell a slow client from one that has left.
"""

_HEADERS: Final = {"Content-Type": "text/event-stream", "Cache-Control": "no-cache"}


def head_of_stream() -> Answer:
    """Return the response to an HTTP HEAD request for an event stream: its headers, no body."""
    return Answer(headers=_HEADERS, is_stream=True)


async def watch(call: Call) -> Answer | web.StreamResponse:
    """Handle `GET /v1/watch`: stream the changes under a prefix as server-sent events."""
    prefix = watchable_prefix(prefix_of(call.query), call.context.node.security)
    resume = single_header(call.request, "Last-Event-ID") or None
    if call.request.method == "HEAD":
        return head_of_stream()
    reader = Reader(call.context, prefix, resume)
    try:
        try:
            token = await reader.begin()
        except BadRequest as error:
            raise ProblemError("bad-token", f"{error}.") from error
        except KVError as error:
            raise ProblemError("unavailable", f"{error}.") from error
        response = EventSourceResponse(
            headers=call.stream_headers,
            sep="\n",
            ping_interval=PING_S,
            send_timeout=TCP_TIMEOUT_S,
        )
        response.force_close()  # HTTP/1.0 would not notice the end otherwise
        await response.prepare(call.request)
        with suppress(ConnectionError):  # the client has left
            async with response:
                await _stream(call, response, reader, token)
        return response
    finally:
        reader.close()


ROUTES: Final = (Route("GET", "/v1/watch", "watch", watch, ("prefix",)),)


async def _stream(call: Call, response: EventSourceResponse, reader: Reader, token: str) -> None:
    detail = ""
    await response.send("{}", id=token, event="started", retry=1_000)
    try:
        while not detail and response.is_connected() and call.request.transport is not None:
            if not is_still_admitted(call.context.node):
                detail = "the access token was revoked or has expired"
                break
            message = await reader.next()
            if message is None:
                detail = reader.end
                continue
            await _write(response, call.request.transport, message)
    except TimeoutError:  # the client does not read, so it cannot be told
        call.context.metrics.refused("slow_watcher")
        if call.request.transport is not None:
            call.request.transport.abort()
        return
    except (KVError, ProblemError) as error:
        detail = str(error)
    await response.send(dump_json({"detail": detail}).decode(), event="end")


async def _write(
    response: EventSourceResponse, transport: asyncio.Transport | None, message: bytes
) -> None:
    """Write a message, and wait for room in the buffers for as long as the client reads.

    Raises:
        TimeoutError: the client has read nothing for `SEND_TIMEOUT_S`.
    """
    loop = asyncio.get_running_loop()
    interval_s = SEND_TIMEOUT_S / PROGRESS_CHECKS
    timer: asyncio.TimerHandle

    def check(unsent_before: int, checks_left: int) -> None:
        nonlocal timer
        unsent = _unsent_bytes(transport)
        checks_left = PROGRESS_CHECKS if unsent < unsent_before else checks_left - 1
        if checks_left:
            timer = loop.call_later(interval_s, check, unsent, checks_left)
        else:
            timeout.reschedule(loop.time())

    async with asyncio.timeout(None) as timeout:
        timer = loop.call_later(interval_s, check, 0, PROGRESS_CHECKS)
        try:
            await response.write(message)
        finally:
            timer.cancel()


def _unsent_bytes(transport: asyncio.Transport | None) -> int:
    """Return how many written bytes the client has not received, in the process and the kernel."""
    if transport is None or transport.is_closing():
        return 0
    sock = transport.get_extra_info("socket")
    return transport.get_write_buffer_size() + (0 if sock is None else unsent_bytes(sock))
