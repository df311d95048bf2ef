"""Runs the attempts for one request: chooses replicas, retries, and continues broken answers.

`failover` has the states of a request and decides who is to blame for a failure.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple

import aiohttp

from kvstore.common.backoff import backoff_s
from kvstore.common.log import get_logger
from kvstore.serving.calls import Call, unknown_response
from kvstore.serving.gateway.continuation import Continuation, continuation_of
from kvstore.serving.gateway.conversations import conversation_of
from kvstore.serving.gateway.failover import Failover, State
from kvstore.serving.gateway.metrics import GatewayMetrics, Outcome
from kvstore.serving.gateway.replicas import KnownReplica, Replicas
from kvstore.serving.gateway.replies import Attempt, Failure, ReplicaFailed, Reply, Send, TimeLimits
from kvstore.serving.gateway.use import Use
from kvstore.serving.headers import REQUEST_HEADERS
from kvstore.serving.problems import Problem
from kvstore.serving.records import EXTERNAL, ReplicaRecord
from kvstore.serving.transcript import Transcript

log = get_logger(__name__)

_BACKOFF_S_FIRST: Final = 0.1
_BACKOFF_S_MAX: Final = 2.0
"""Initial and maximum backoff in seconds before unavailable replicas are asked again."""


class Upstream(NamedTuple):
    """What a gateway needs to forward requests: an HTTP session, model replicas and timeouts.

    Attributes:
        wait_s: The timeout in seconds for finding an available replica. It is measured from the
            start of the client's request, so a retry does not restart it.
    """

    http: aiohttp.ClientSession
    replicas: Replicas
    limits: TimeLimits
    wait_s: float


class Exchange:
    """Proxies one client request to the replicas of a model, with retries and failover.

    Args:
        upstream: The replicas, with the HTTP session and the timeouts for calling them.
        metrics: The gateway's metrics, in which each attempt is counted.
        call: The client's request.
        model: The model that the name in the request resolves to.
        headers: The client's request headers.
        admit: A function that raises `Problem` if the client's API key has been revoked.
    """

    def __init__(
        self,
        upstream: Upstream,
        metrics: GatewayMetrics,
        call: Call,
        model: str,
        headers: Mapping[str, str],
        admit: Callable[[], Awaitable[object]],
    ) -> None:
        self._upstream = upstream
        self._metrics = metrics
        self._call = call
        self._model = model
        self._conversation = conversation_of(call.fields, headers)
        passed = ((name, headers.get(name, "")) for name in REQUEST_HEADERS)
        self._headers = {name: text for name, text in passed if text and text.isprintable()}
        self._admit = admit
        self._begun_at = time.monotonic()
        self._waits = 0
        """Number of times that the request has waited for an available replica."""
        self._asked: set[KnownReplica] = set()
        self._failover = Failover()
        self._attempt: Attempt | None = None
        """The attempt whose answer the client gets."""
        self._continuing: Attempt | None = None
        """The attempt on another replica that continues the answer after `_attempt` broke off."""

    @property
    def next_sequence_number(self) -> int:
        """The sequence number of the next event, if this is a streamed ``/v1/responses`` answer."""
        return 0 if self._attempt is None else self._attempt.transcript.next_sequence_number

    @property
    def is_finished(self) -> bool:
        """Whether the last token of the model's answer has arrived from a replica."""
        last = self._continuing or self._attempt
        return last is not None and last.transcript.is_finished

    def use(self) -> Use | None:
        """Return the request's token counts and its time to first token.

        Returns None if the request was refused, or no replica's inference engine accepted it.
        """
        if (attempt := self._attempt) is None:
            return None
        prompt, answer = attempt.transcript.tokens()
        if self._continuing is not None:
            if self._continuing.transcript.has_usage:  # which covers the whole answer
                prompt, answer = self._continuing.transcript.tokens()
            else:
                _, continued_tokens = self._continuing.transcript.tokens()
                answer += continued_tokens
        if not (self._call.is_stream and attempt.transcript.has_text):
            return Use(prompt, answer)
        first_text_at = attempt.first_sent_at or time.monotonic()
        return Use(prompt, answer, first_text_s=first_text_at - self._begun_at)

    async def run(self, send: Send) -> Reply:
        """Send the request to one replica after another, until one answers.

        Raises:
            Problem: no replica answers, or the answer was interrupted.
            ClientLeft: the client has disconnected or has stopped reading.
        """
        try:
            return await self._ask_replicas(send)
        finally:
            self._failover.assign_blame()

    async def _ask_replicas(self, send: Send) -> Reply:
        failover = self._failover
        last: ReplicaFailed | None = None
        while failover.may_retry and (replica := await self._next_replica(last)):
            attempt = self._new_attempt(replica)
            self._attempt = attempt
            try:
                reply = await self._run_attempt(attempt, send)
            except ReplicaFailed as failure:
                if failover.state is State.INTERRUPTED:
                    return await self._continue(attempt, failure, send)
                self._attempt = None
                last = failure
                continue
            if failover.state is State.REFUSED and attempt.first_sent_at is None:
                self._attempt = None
            return reply
        assert last is not None
        if last.reply is not None:
            return last.reply
        message = f"{failover.engine_failures} replicas failed with this request: {last}"
        raise Problem(HTTPStatus.BAD_GATEWAY, message, "engine_failed")

    async def _run_attempt(self, attempt: Attempt, send: Send) -> Reply:
        """Send the request to one replica, and record the outcome for failover and metrics."""
        replica = attempt.replica
        self._failover.on_attempt()
        try:
            reply = await attempt.run(self._headers, send, self._check)
        except ReplicaFailed as failure:
            log.warning("replica failed", replica=replica.name, why=failure.detail or str(failure))
            has_sent = attempt.first_sent_at is not None
            self._failover.on_failure(replica, failure.kind, has_sent=has_sent)
            self._metrics.note_failure(self._model, replica.name)
            is_unavailable = failure.kind is Failure.UNAVAILABLE
            self._count(attempt, Outcome.UNAVAILABLE if is_unavailable else Outcome.FAILED)
            raise
        if reply.status < HTTPStatus.MULTIPLE_CHOICES:
            self._failover.on_answer(replica)
            self._count(attempt, Outcome.ANSWERED)
        else:
            self._failover.on_refusal()
            self._count(attempt, Outcome.REFUSED)
        return reply

    def _count(self, attempt: Attempt, outcome: Outcome) -> None:
        """Record the outcome of a request to one replica in the metrics, by model and revision."""
        if attempt.record.revision == EXTERNAL:
            revision = "external"
        else:
            revision = attempt.revision or str(attempt.record.revision)
        first_text_s = None
        if self._call.is_stream and attempt.transcript.has_text:
            first_text_s = (attempt.first_sent_at or time.monotonic()) - attempt.begun_at
        self._metrics.note_attempt(self._model, revision, outcome, first_text_s)

    async def _next_replica(self, last: ReplicaFailed | None) -> KnownReplica | None:
        """Return the next replica to try, waiting with backoff while none is available.

        Returns None if all replicas were asked, and the last one sent an error response that can
        be forwarded to the client.

        Raises:
            Problem: no replica becomes available in time.
        """
        while (replica := self._choose()) is None:
            if last is not None and last.reply is not None:
                return None
            if self._call.replica and not self._asked:
                raise unknown_response()
            if time.monotonic() > self._begun_at + self._upstream.wait_s:
                with_tls = " with TLS" if self._upstream.replicas.any_lacks_tls(self._model) else ""
                why = f"no replica{with_tls} serves it"
                if self._asked:  # since the last wait, so the replica was still listed
                    why = f"its replica failed ({last})"
                advice = "Try again, or check `kvstore models replicas`"
                message = f"{self._call.name!r} cannot answer now: {why}. {advice}"
                raise Problem(HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5)
            self._asked.clear()
            await asyncio.sleep(
                backoff_s(self._waits, _BACKOFF_S_FIRST, _BACKOFF_S_MAX, factor=1.5)
            )
            self._waits += 1
            await self._admit()
        return replica

    def _choose(self, where: Callable[[ReplicaRecord], bool] | None = None) -> KnownReplica | None:
        """Choose a replica that has not been tried for this request; None if there is none.

        `where` is an optional filter for the replicas. It is ignored if the request is bound to one
        particular replica.
        """
        replicas = self._upstream.replicas
        call = self._call
        if call.replica:
            only = replicas.named(self._model, call.replica, name=call.name)
            return None if only in self._asked else only
        return replicas.choose(
            self._model,
            self._conversation,
            self._asked,
            name=call.name,
            where=where,
            # The next canary would probably fail too, and then the request would be given up.
            avoid_canary=self._failover.engine_failures > 0,
        )

    def _new_attempt(self, replica: KnownReplica, rest: Continuation | None = None) -> Attempt:
        self._asked.add(replica)
        call = self._call if rest is None else rest.call
        return Attempt(self._upstream.http, replica, call, self._upstream.limits, rest)

    async def _check(self) -> None:
        """Raise an error if the running attempt must be aborted.

        That is the case if the client's API key was revoked, a timeout has expired, or the replica
        fails a health check.
        """
        attempt = self._continuing or self._attempt
        assert attempt is not None
        await self._admit()
        attempt.check_time()
        if attempt.first_sent_at is None:
            if attempt.is_quiet():
                await attempt.check_health()
        # Once text has been sent, run health checks only if another replica can surely continue
        # the answer. Otherwise a short pause could cut the answer off.
        elif attempt.is_engine_quiet() and self._has_tested_successor(attempt):
            if attempt.is_quiet():
                await attempt.check_health()
            await attempt.check_engine()

    def _has_tested_successor(self, attempt: Attempt) -> bool:
        if self._failover.state is not State.ASKING:
            return False
        successor = self._successor(attempt)
        if successor is None:
            return False
        _, continuation = successor
        return continuation.check is None

    def _successor(self, attempt: Attempt) -> tuple[KnownReplica, Continuation] | None:
        """Return a replica that can resume an interrupted answer, and the request to send to it.

        Returns None if the answer cannot be resumed.
        """
        external = attempt.record.engine_model
        # The other names of an external engine may be other models, which were not tested.
        if external and self._call.name not in (self._model, external):
            return None
        continuation = continuation_of(self._call, attempt.transcript, attempt.revision)
        if continuation is None:
            return None

        def can_continue(record: ReplicaRecord) -> bool:
            is_same = (str(record.revision), record.engine_model) == (attempt.revision, external)
            # Reasoning models fail the replica's test at start. The template check replaces it.
            return is_same and (record.continues or continuation.check is not None)

        replica = self._choose(can_continue)
        return None if replica is None else (replica, continuation)

    async def _continue(self, broken: Attempt, failure: ReplicaFailed, send: Send) -> Reply:
        """Let another replica stream the rest of the answer that the attempt ``broken`` began.

        Raises:
            Problem: no replica completes the answer.
        """
        successor = self._successor(broken)
        if successor is not None and await self._passes_template_check(*successor):
            replica, continuation = successor
            self._continuing = self._new_attempt(replica, continuation)
            with suppress(ReplicaFailed):
                reply = await self._run_attempt(self._continuing, send)
                if reply.status == HTTPStatus.OK and reply.is_stream:
                    log.info(
                        "answer continued",
                        replica=replica.name,
                        after=continuation.prefilled_tokens,
                    )
                    return reply
        message = f"the replica failed in the middle of its answer ({failure}): try again"
        raise Problem(HTTPStatus.BAD_GATEWAY, message, "interrupted")

    async def _passes_template_check(self, replica: KnownReplica, rest: Continuation) -> bool:
        if (check := rest.check) is None:
            return True
        try:
            plain = await self._ask_internally(replica, check.plain)
            prefilled = await self._ask_internally(replica, check.prefilled)
        except ReplicaFailed:
            return False
        return check.passes(plain, prefilled)

    async def _ask_internally(self, replica: KnownReplica, call: Call) -> Transcript:
        """Send a request of the gateway's own to a replica, and return the parsed answer.

        The client does not receive this answer, and its tokens do not count as the client's usage.
        """
        attempt = Attempt(self._upstream.http, replica, call, self._upstream.limits)

        async def discard(*_: object) -> None:
            pass

        async def check() -> None:
            await self._admit()
            attempt.check_time()

        await attempt.run(self._headers, discard, check)
        return attempt.transcript
