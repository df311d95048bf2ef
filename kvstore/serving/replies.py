"""One attempt of a gateway: ask a replica, and read its answer.

Until the first token of an answer has arrived, the client has seen nothing, and another replica can
be asked. So an attempt succeeds with the first token. There are three time limits: for connecting,
for the first token, which includes reading a long prompt, and for the silence between two pieces.

The first token may take minutes, and a machine that has died closes no connection. So while an
attempt waits, the gateway asks the replica every few seconds whether it is still there.
"""

from __future__ import annotations

import asyncio
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import aiohttp
import msgspec

from kvstore.serving.replica_port import REVISION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping

    from kvstore.serving.replicas import KnownReplica

_NOT_NOW: Final = (429, 502, 503, 504)
"""The replica has no engine now, or too much to do. A 500 may be the fault of the request."""


class TimeLimits(NamedTuple):
    """Seconds."""

    connect: float = 2.0
    first_text: float = 120.0
    silence: float = 60.0
    whole: float = 600.0
    """For an answer that is not streamed: it arrives at once."""
    sign_of_life: float = 5.0
    """Between two questions whether a replica is still there, and for its answer."""


class TryAnother(Exception):
    """The replica failed before its first token.

    Attributes:
        had_request: Whether the engine may have failed because of the request.
    """

    def __init__(self, why: str, *, had_request: bool = False) -> None:
        super().__init__(why)
        self.had_request = had_request


class Interrupted(Exception):
    """The replica failed in the middle of its answer."""


class Reply:
    """The answer of a replica; `close` it in the end.

    Attributes:
        status: The HTTP status.
        document: The whole answer; None if it is streamed. Then `events` has it.
    """

    def __init__(self, replica: KnownReplica, response: aiohttp.ClientResponse) -> None:
        self.replica = replica
        self.status = response.status
        self.revision = response.headers.get(REVISION, "")
        self.document: Any = None
        self._response = response
        self._first: list[dict[str, Any]] = []
        self._rest: AsyncIterator[dict[str, Any]]

    @property
    def is_stream(self) -> bool:
        """Whether the answer comes in events."""
        return self.document is None

    async def begin(self) -> None:
        """Read the whole answer, or the events up to the first token."""
        if self._response.content_type != "text/event-stream":
            text = await self._response.read()
            try:
                self.document = msgspec.json.decode(text)
            except msgspec.DecodeError:
                self.document = {"error": {"message": text.decode("utf-8", "replace")}}
            return
        self._rest = _events(self._response.content)
        async for event in self._rest:
            self._first.append(event)
            if has_text(event):
                return
        raise TryAnother("its answer was empty", had_request=True)

    async def events(self, silence_s: float) -> AsyncIterator[dict[str, Any]]:
        """Iterate over the events of a streamed answer.

        Raises:
            Interrupted: the replica failed, or was silent for too long.
        """
        for event in self._first:
            yield event
        while True:
            try:
                async with asyncio.timeout(silence_s):
                    event = await anext(self._rest)
            except StopAsyncIteration:
                return
            except TimeoutError:
                raise Interrupted(f"the model was silent for {silence_s:g} s") from None
            except (aiohttp.ClientError, msgspec.DecodeError) as error:
                raise Interrupted("the replica failed in the middle of its answer") from error
            yield event

    def close(self) -> None:
        """End the request. If the answer is not complete, the engine stops computing it."""
        self.replica.calls -= 1
        self._response.release()


async def ask(
    http: aiohttp.ClientSession,
    replica: KnownReplica,
    path: str,
    body: Mapping[str, Any],
    limits: TimeLimits,
) -> Reply:
    """Ask a replica; returns with the first token of its answer.

    Raises:
        TryAnother: it failed before that.
    """
    replica.calls += 1
    record, response = replica.record, None
    headers = {"Authorization": f"Bearer {record.secret}", "Content-Type": "application/json"}
    seconds = limits.first_text if body.get("stream") else limits.whole
    limit = asyncio.timeout(seconds)
    watching = asyncio.create_task(_end_when_gone(http, replica, limit, limits.sign_of_life))
    try:
        async with limit:
            response = await http.post(
                f"{record.url}/v1/{path}", data=msgspec.json.encode(body), headers=headers
            )
            if response.status in _NOT_NOW:
                had_request = response.status == 502
                raise TryAnother(await response.text(), had_request=had_request)
            reply = Reply(replica, response)
            await reply.begin()
            return reply
    except BaseException as error:
        replica.calls -= 1
        if response is not None:
            response.close()
        if isinstance(error, TimeoutError) and watching.done():
            raise TryAnother("it gives no sign of life") from error
        if isinstance(error, TimeoutError):
            raise TryAnother(f"no text within {seconds:g} s", had_request=True) from error
        if isinstance(error, aiohttp.ClientError | msgspec.DecodeError):
            raise TryAnother(str(error), had_request=response is not None) from error
        raise
    finally:
        watching.cancel()


async def _end_when_gone(
    http: aiohttp.ClientSession, replica: KnownReplica, limit: asyncio.Timeout, seconds: float
) -> None:
    """End an attempt at once if its replica gives no sign of life."""
    while True:
        await asyncio.sleep(seconds)
        if time.monotonic() - replica.seen_at >= seconds:  # else another attempt has just asked
            if not await _is_there(http, replica, seconds):
                break
            replica.seen_at = time.monotonic()
    if not limit.expired():
        limit.reschedule(asyncio.get_running_loop().time())


async def _is_there(http: aiohttp.ClientSession, replica: KnownReplica, seconds: float) -> bool:
    """Whether a replica answers at all. One that stops refuses connections, but ends its work."""
    try:
        async with http.head(replica.record.url, timeout=aiohttp.ClientTimeout(total=seconds)):
            return True
    except aiohttp.ClientConnectorError as error:
        return isinstance(error.os_error, ConnectionError)
    except (TimeoutError, aiohttp.ClientError) as error:
        return not isinstance(error, TimeoutError)


def has_text(event: Mapping[str, Any]) -> bool:
    """Whether an event of a stream is more than its greeting.

    >>> has_text({"choices": [{"delta": {"role": "assistant", "content": ""}}]})
    False
    >>> has_text({"choices": [{"delta": {"content": "Hello"}}]})
    True
    """
    for choice in event.get("choices") or ():
        delta = choice.get("delta") or {"text": choice.get("text")}
        if choice.get("finish_reason") or any(v for name, v in delta.items() if name != "role"):
            return True
    return False


async def _events(content: aiohttp.StreamReader) -> AsyncIterator[dict[str, Any]]:
    """Decode a stream of server-sent events. The ones of OpenAI's interface have one line each.

    Raises:
        ClientError: the engine died, or says that it failed. It may do so with status 200.
    """
    rest, is_complete = b"", False
    async for piece in content.iter_any():
        *lines, rest = (rest + piece).split(b"\n")
        for line in lines:
            data = line.removeprefix(b"data:").strip()
            if data == b"[DONE]":
                is_complete = True
            elif line.startswith(b"data:"):
                event = msgspec.json.decode(data, type=dict[str, Any])
                if error := event.get("error"):
                    raise aiohttp.ClientPayloadError(f"{error}")
                choices = event.get("choices") or ()
                is_complete |= any(choice.get("finish_reason") for choice in choices)
                yield event
    if not is_complete:  # a server of HTTP/1.0 that dies just closes the connection
        raise aiohttp.ClientPayloadError("the answer has no end")
