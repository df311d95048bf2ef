"""One attempt: send a request to a replica, forward its answer, and classify the outcome.

=====================================================  ===========================================
an answer, or a 4xx (also as an event in a stream)     a `Reply`, which the client gets
a 5xx, an abort, a broken connection, or a timeout     `ReplicaFailed`: another replica is asked
the client disconnects, or stops reading               `ClientLeft`, or the task is cancelled
=====================================================  ===========================================

Nothing is sent before the first token, so the client does not notice a failure until then.

An engine may be silent for a long time while it reads a prompt, buffers a tool call, or works
through its queue. So its comments and its answers to other requests also reset the timeouts. A
machine that has died closes no connection, so a silent replica also gets health checks. These
cannot tell that a NAT or a firewall has dropped one connection, so TCP probes each connection too.
"""

import asyncio
import math
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from enum import Enum, auto
from http import HTTPStatus
from typing import Final, NamedTuple

import aiohttp
import msgspec

from kvstore.serving.calls import Call
from kvstore.serving.gateway.continuation import Continuation
from kvstore.serving.gateway.replicas import KnownReplica
from kvstore.serving.gateway.watchdog import Watchdog
from kvstore.serving.headers import REVISION
from kvstore.serving.records import EXTERNAL
from kvstore.serving.transcript import DONE, Phase, Transcript
from kvstore.system.sockets import enable_keepalive, set_ack_timeout

type Send = Callable[[Mapping[str, str], bytes], Awaitable[object]]
"""Sends events to the client, and the headers before the first ones."""

_UNAVAILABLE_STATUSES: Final = (401, 429, 503, 504)
"""HTTP statuses which mean that a replica is unavailable, through no fault of the request.

The replica has no engine, is overloaded, or has a wrong API key for its engine.
"""

_DRAIN_TIMEOUT_S: Final = 0.2
"""Time to wait for the end of a response after its last event, so that the connection is reused."""

_PROBE_INTERVAL_S_MAX: Final = 32_767
"""The longest interval of TCP keepalive that Linux accepts."""

_FORWARDED: Final = (Phase.STREAMING, Phase.FINISHED)
"""The phases in which events are sent to the client as soon as they arrive."""

_STREAM_HEADERS: Final = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-cache",
}


class TimeLimits(NamedTuple):
    """The model gateway's timeouts, in seconds.

    A replica is *silent* while it sends no output for any of this gateway's requests.

    Attributes:
        connect: For connecting to a replica.
        first_text: How long a replica can be silent before the first token of a stream.
        silence: How long a replica can be silent after the first token. Also how long a client can
            stop reading a stream, or stop sending the body of an HTTP request.
        whole: For receiving a whole non-streamed answer from a replica, and again for sending it to
            the client. Also for reading a gRPC request. A stream has no total timeout, but each of
            its tokens must arrive within this time, even if the replica is not silent. If the
            limit that applies to the token (``first_text`` or ``silence``) is longer, that is used.
        health_check: The silence after which a replica is probed, and the timeout of that probe.
    """

    connect: float = 2.0
    first_text: float = 120.0
    silence: float = 60.0
    whole: float = 600.0
    health_check: float = 5.0


def probed_socket(health_check_s: float, address: aiohttp.AddrInfoType) -> socket.socket:
    """Return a socket that fails once its packets have been lost for two health check intervals."""
    family, kind, protocol, _, _ = address
    sock = socket.socket(family, kind, protocol)
    interval_s = math.ceil(min(health_check_s, _PROBE_INTERVAL_S_MAX))
    enable_keepalive(sock, every_s=interval_s, probes_max=3)
    set_ack_timeout(sock, after_ms=2_000 * interval_s)  # on Linux, this also limits the probes
    return sock


class Reply(NamedTuple):
    """The part of a response that remains to be sent to the client.

    This is the whole response if it is not streamed, and otherwise the final events of the stream.
    """

    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def is_stream(self) -> bool:
        """Whether the body consists of server-sent events."""
        return self.headers["Content-Type"] == _STREAM_HEADERS["Content-Type"]


class Failure(Enum):
    """The ways in which a request to a replica can fail.

    Except for `UNAVAILABLE`, the request itself may be the cause.
    """

    UNAVAILABLE = auto()
    """The replica or its engine is down, unreachable or overloaded."""
    ERROR = auto()
    """The engine answered with a 5xx. Engines also do that for some bad requests."""
    BROKEN = auto()
    """The engine aborted the request or dropped the connection."""
    TIMEOUT = auto()


_REPLICA_ERRORS: Final[Mapping[int, tuple[str, Failure]]] = {
    HTTPStatus.FORBIDDEN: ("it has been restarted", Failure.UNAVAILABLE),  # with a new secret
    HTTPStatus.BAD_GATEWAY: ("its engine failed", Failure.BROKEN),
    HTTPStatus.SERVICE_UNAVAILABLE: ("its engine is not available", Failure.UNAVAILABLE),
}
"""The meaning of a replica's own errors. Unlike those of its engine, they name no revision."""


class ReplicaFailed(Exception):
    """The replica gave no answer, or an incomplete one.

    Attributes:
        kind: How the attempt failed.
        reply: The engine's own error response, for `Failure.ERROR`.
        detail: The underlying error, for the log. Unlike the message, clients do not see it,
            because it can contain internal addresses.
    """

    def __init__(
        self, why: str, kind: Failure, reply: Reply | None = None, *, detail: str = ""
    ) -> None:
        super().__init__(why)
        self.kind = kind
        self.reply = reply
        self.detail = detail


class ClientLeft(Exception):
    """The client has closed its connection or has stopped reading."""


class Attempt:
    """One attempt by the gateway to get the answer to a request from one model replica.

    Args:
        http: The HTTP client for requests to replicas.
        replica: The replica to ask.
        call: The request.
        limits: Timeouts for the replica and for the client.
        continuation: Given if the request asks for the rest of an interrupted answer.

    Attributes:
        transcript: The answer so far.
        revision: The model revision named in the response header; empty until that has arrived.
        record: The state that the replica had announced when the attempt began.
        begun_at: When the attempt began, on the monotonic clock.
        first_sent_at: When the first token was sent to the client; None before that.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        replica: KnownReplica,
        call: Call,
        limits: TimeLimits,
        continuation: Continuation | None = None,
    ) -> None:
        self.replica = replica
        self.transcript = Transcript(
            call, replica.name, continuation.edit if continuation else None
        )
        self.revision = ""
        self.record = replica.record
        self.begun_at = time.monotonic()
        self.first_sent_at: float | None = None
        self._continuation = continuation
        self._http = http
        self._call = call
        self._limits = limits
        self._active_at = self.begun_at
        """When bytes last arrived from the replica, or were accepted by the client."""
        self._text_at = self.begun_at
        """When text last arrived."""
        self._engine_checked_at = self.begun_at
        self._is_sending = False
        """Whether the attempt is waiting for the client, and not for the replica."""

    async def run(
        self, headers: Mapping[str, str], send: Send, check: Callable[[], Awaitable[object]]
    ) -> Reply:
        """Send the request to the replica, and stream the response to the client.

        Returns what remains to be sent: the final events of a stream, or a whole non-streamed
        response.

        Args:
            headers: The client's headers that are forwarded to the engine.
            send: Sends the events of a stream.
            check: Called periodically. If it raises an error, the attempt ends with that error.

        Raises:
            ReplicaFailed: the replica gave no complete answer.
            ClientLeft: the client has disconnected or has stopped reading.
        """
        response = None
        url = f"{self.record.url}/v1/{self._call.endpoint.path}"
        body = msgspec.json.encode(self._call.fields)
        headers = {**headers, **self._own_headers()}
        self.replica.calls += 1
        try:
            async with Watchdog(check):
                response = await self._http.post(
                    url,
                    data=body,
                    headers=headers,
                    allow_redirects=False,
                )
                self.revision = response.headers.get(REVISION, "")
                if self._continuation and self._continuation.revision != self.revision:
                    raise ReplicaFailed("it no longer serves this revision", Failure.UNAVAILABLE)
                kind = response.headers.get("Content-Type", "")
                if response.status == HTTPStatus.OK and kind.startswith("text/event-stream"):
                    return await self._forward_stream(response.content, send)
                return self._unstreamed_reply(response.status, await response.read())
        except aiohttp.ClientError as error:
            if response is None:
                why = "it cannot be reached"
                raise ReplicaFailed(why, Failure.UNAVAILABLE, detail=str(error)) from error
            raise ReplicaFailed("its connection broke", Failure.BROKEN) from error
        finally:
            self.replica.calls -= 1
            if response is not None:
                response.release()  # this also cancels an unfinished answer in the engine

    def check_time(self) -> None:
        """Raise an error if the engine or the client has exceeded a timeout.

        Raises:
            ReplicaFailed: the engine is silent.
            ClientLeft: the client has stopped reading.
        """
        now = time.monotonic()
        limits = self._limits
        if self._is_sending:
            if now - self._active_at > limits.silence:
                raise ClientLeft
            return
        silence_s = limits.silence if self.transcript.has_text else limits.first_text
        no_text_s = max(silence_s, limits.whole) if self._call.is_stream else limits.whole
        heard_at = max(self._active_at, self.replica.answered_at)
        if self._call.is_stream and now - heard_at > silence_s:
            raise ReplicaFailed(f"the model was silent for {silence_s:g} s", Failure.TIMEOUT)
        if now - self._text_at > no_text_s:
            raise ReplicaFailed(f"no text within {no_text_s:g} s", Failure.TIMEOUT)

    def is_quiet(self) -> bool:
        """Return whether the replica has been silent for long enough to need a health check."""
        return self._is_silent_since(self.replica.seen_at)

    def is_engine_quiet(self) -> bool:
        """Return whether the inference engine has been silent so long that it should be probed."""
        return self._is_silent_since(self._engine_checked_at)

    def _is_silent_since(self, checked_at: float) -> bool:
        heard_at = max(self._active_at, self.replica.answered_at, checked_at)
        return not self._is_sending and time.monotonic() - heard_at >= self._limits.health_check

    async def check_health(self) -> None:
        """Probe the replica with an HTTP request, to check that its machine is still up.

        A refused connection passes the check, because a replica that is shutting down closes its
        port but still finishes its open requests.

        Raises:
            ReplicaFailed: the machine does not respond.
        """
        limit = aiohttp.ClientTimeout(total=self._limits.health_check)
        try:
            async with self._http.head(self.replica.record.url, timeout=limit):
                is_alive = True
        except aiohttp.ClientConnectorError as error:
            is_alive = isinstance(error.os_error, ConnectionError)
        except (TimeoutError, aiohttp.ClientError) as error:
            is_alive = not isinstance(error, TimeoutError)
        if is_alive:
            self.replica.seen_at = time.monotonic()
        elif self.is_quiet():
            raise ReplicaFailed("it does not respond", Failure.UNAVAILABLE)

    async def check_engine(self) -> None:
        """Check that the inference engine behind the replica still accepts connections.

        An open response stream does not prove that the engine works: after SIGTERM, llama.cpp
        closes its port and stops computing, but keeps its streams open.

        Raises:
            ReplicaFailed: the replica cannot reach its engine.
        """
        is_gone = False
        with suppress(TimeoutError, aiohttp.ClientError):
            # A replica forwards only POST. Engines reject it for this path without computing.
            async with self._http.post(
                f"{self.record.url}/v1/models",
                data=b"{}",
                headers=self._own_headers(),
                allow_redirects=False,
                timeout=aiohttp.ClientTimeout(total=self._limits.health_check),
            ) as response:
                is_from_replica = REVISION not in response.headers
                is_gone = is_from_replica and response.status == HTTPStatus.SERVICE_UNAVAILABLE
        # During a rollout, a replica takes no requests while its old engine finishes the open ones.
        is_draining = self.record.revision not in (EXTERNAL, self.replica.record.revision)
        if is_gone and not is_draining and self.is_engine_quiet():
            raise ReplicaFailed("its engine has stopped", Failure.UNAVAILABLE)
        self._engine_checked_at = time.monotonic()

    async def _forward_stream(self, content: aiohttp.StreamReader, send: Send) -> Reply:
        """Forward the inference engine's server-sent events to the client as they arrive.

        The events that end the stream are returned instead of sent, so that the caller can record
        the request's token usage before the client sees the end.
        """
        transcript = self.transcript
        replica = self.replica
        headers = self._headers(_STREAM_HEADERS)
        unsent = b""
        is_over = False
        while not is_over and (piece := await content.readany()):
            self._active_at = time.monotonic()
            before = transcript.progress
            unsent += transcript.read(piece)
            is_open = transcript.phase in _FORWARDED
            if is_open and unsent:
                replica.answered_at = self._active_at
                self.first_sent_at = self.first_sent_at or self._active_at
                self._is_sending = True
                try:
                    await send(headers, unsent)
                except ConnectionError as error:
                    raise ClientLeft from error
                self._is_sending = False
                self._active_at = time.monotonic()
                unsent = b""
            is_over = transcript.error is not None or (not is_open and transcript.is_done)
            if transcript.progress != before:
                self._text_at = self._active_at
        if transcript.is_done and not content.at_eof():
            with suppress(TimeoutError, aiohttp.ClientError):
                async with asyncio.timeout(_DRAIN_TIMEOUT_S):
                    unsent += transcript.read(await content.read())
        last = transcript.read_end()
        if (failure := transcript.error) is not None:
            refusal = self._refusal(failure.status, failure.data)
            if not transcript.has_text:
                return refusal
            end = DONE if self._call.endpoint.has_chunks else b""
            return Reply(failure.status, headers, failure.event + end)
        if not transcript.is_finished:
            raise ReplicaFailed("its answer is incomplete", Failure.BROKEN)
        return Reply(HTTPStatus.OK, headers, unsent + last)

    def _unstreamed_reply(self, status: int, body: bytes) -> Reply:
        if status >= HTTPStatus.MULTIPLE_CHOICES:
            return self._refusal(status, body)
        passed = self.transcript.read_whole(body)
        if (abort := self.transcript.error) is not None:
            return self._refusal(abort.status, abort.data)
        if not self.transcript.is_done:  # an HTTP/1.0 server that dies just closes the connection
            raise ReplicaFailed("its answer is incomplete", Failure.BROKEN)
        self.replica.answered_at = time.monotonic()
        return Reply(status, self._headers(), passed)

    def _refusal(self, status: int, body: bytes) -> Reply:
        """Handle an HTTP error from a replica: return it as the reply if the request is at fault.

        Raises:
            ReplicaFailed: ``status`` shows that the replica or its inference engine is at fault.
        """
        text = body[:2_000].decode(errors="replace")
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            text = str(msgspec.json.decode(body)["error"]["message"])[:2_000]
        if not self.revision and status in _REPLICA_ERRORS:
            why, kind = _REPLICA_ERRORS[status]
            raise ReplicaFailed(why, kind, detail=text)
        if status in _UNAVAILABLE_STATUSES:
            raise ReplicaFailed(text, Failure.UNAVAILABLE)
        if status == HTTPStatus.BAD_GATEWAY:
            raise ReplicaFailed(text, Failure.BROKEN)
        if not body.lstrip().startswith(b"{"):
            body = msgspec.json.encode({"error": {"message": text}})
        reply = Reply(status, self._headers(), body)
        # With 501, llama.cpp says that a model lacks an endpoint.
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR and status != HTTPStatus.NOT_IMPLEMENTED:
            raise ReplicaFailed(text, Failure.ERROR, reply)
        return reply

    def _own_headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self.record.secret}", "Content-Type": "application/json"}

    def _headers(self, about: Mapping[str, str] | None = None) -> dict[str, str]:
        about = about or {"Content-Type": "application/json"}
        return {**about, "X-Replica": self.replica.name, REVISION: self.revision}
