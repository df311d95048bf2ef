"""A gateway: finds a replica for each request, and another one if that fails.

`http_api` and `grpc_api` are its two ports. Both give it requests with the fields of OpenAI's
interface, and pass on answers with the same fields.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from contextlib import asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

import msgspec

from kvstore.errors import KVError, Unavailable
from kvstore.log import get_logger
from kvstore.models import AsyncRegistry
from kvstore.serving.callers import Callers, unknown_model
from kvstore.serving.calls import Call, check
from kvstore.serving.metrics import GatewayMetrics
from kvstore.serving.problems import Problem
from kvstore.serving.replies import Interrupted, Reply, TimeLimits, TryAnother, ask, has_text
from kvstore.serving.usage import Usage, Use

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    import aiohttp

    from kvstore import AsyncClient
    from kvstore.serving.replicas import KnownReplica, Replicas

log = get_logger(__name__)

VICTIMS_MAX: Final = 2
"""After so many engines have failed with a request, no other one gets it: it may kill them all."""

OPEN_MAX: Final = 2_000
"""A gateway answers so many requests at a time."""

_PAUSE_S, _PAUSE_S_MAX = 0.1, 2.0
"""Before the replicas are asked again that could not answer: longer each time."""

CHARACTERS_PER_TOKEN: Final = 4
"""For the prompts of answers that end before the engine has told its count."""


class Answer:
    """What the client gets.

    Args:
        call: The request.
        reply: What a replica answers.
        silence_s: How long the replica may be silent.
        admit: Raises `Problem` once the key of the client is revoked.

    Attributes:
        status: The HTTP status.
        headers: Which replica and which revision answered.
        document: The whole answer; None if it is streamed. Then `events` has it.
    """

    def __init__(
        self, call: Call, reply: Reply, silence_s: float, admit: Callable[[], Awaitable[object]]
    ) -> None:
        self.status = reply.status
        self.headers = {"X-Replica": reply.replica.name, "X-Revision": reply.revision}
        self.document = reply.document
        self._use: Use | None = None
        self._events_with_text = 0
        self._admit = admit
        self._call = call
        self._reply = reply
        self._silence_s = silence_s
        if isinstance(self.document, dict):
            self._note_use(self.document)
            if "model" in self.document:
                self.document["model"] = call.model

    async def events(self) -> AsyncIterator[dict[str, Any]]:
        """Iterate over the events of a streamed answer. An error can be the last one."""
        try:
            async for event in self._reply.events(self._silence_s):
                self._note_use(event)
                await self._admit()
                if event.get("usage") and not event.get("choices") and not self._call.wants_usage:
                    continue
                event["model"] = self._call.model
                yield event
        except Problem as problem:
            yield problem.body
        except Interrupted as error:
            why = str(error.__cause__ or error)
            log.warning("answer interrupted", replica=self._reply.replica.name, why=why)
            self._reply.replica.note_failure()
            yield Problem(HTTPStatus.BAD_GATEWAY, f"{error}: ask again", "interrupted").body

    @property
    def use(self) -> Use:
        """The tokens, as the engine counts them in the end; until then an estimate."""
        if self._use is not None:
            return self._use
        prompt = len(msgspec.json.encode(self._call.body)) // CHARACTERS_PER_TOKEN
        return Use(prompt, self._events_with_text)

    def _note_use(self, part: Mapping[str, Any]) -> None:
        if isinstance(usage := part.get("usage"), Mapping):
            counts = (usage.get(name) or 0 for name in ("prompt_tokens", "completion_tokens"))
            self._use = Use(*(int(count) for count in counts))
        elif self.document is None:
            self._events_with_text += has_text(part)


class Gateway:
    """All that the ports of a gateway share.

    Args:
        db: A client of the cluster.
        http: For the replicas.
        replicas: Those that the store knows now.
        callers: Know which keys may use which models.
        usage: What they have used.
        limits: How long a replica may take.
        wait_s: How long a request waits while no replica can take it.
    """

    def __init__(
        self,
        db: AsyncClient,
        http: aiohttp.ClientSession,
        replicas: Replicas,
        callers: Callers,
        usage: Usage,
        limits: TimeLimits,
        *,
        wait_s: float,
    ) -> None:
        self._replicas = replicas
        self.metrics: Final = GatewayMetrics()
        self._http = http
        self._callers = callers
        self._usage = usage
        self._limits = limits
        self._wait_s = wait_s
        self._registry = AsyncRegistry(db)
        self._open = 0

    @asynccontextmanager
    async def ask(self, path: str, body: object, authorization: str) -> AsyncIterator[Answer]:
        """Answer a request.

        Args:
            path: "chat/completions" or "completions".
            body: The request as it was decoded.
            authorization: "Bearer KEY"; see `Callers`.

        Raises:
            Problem: there is no answer.
        """
        call, begun = check(path, body), time.monotonic()
        admit = partial(self._callers.admit, authorization, call.model)
        caller = await admit()
        if self._open >= OPEN_MAX:
            message = f"this gateway has {OPEN_MAX:,} open requests: use more gateways"
            raise Problem(HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5)
        self._open += 1
        try:
            reply = await self._begin(call, caller)
            answer = Answer(call, reply, self._limits.silence, admit)
            waited_s = time.monotonic() - begun if reply.is_stream else None
            try:
                await admit()  # the replica may have taken minutes
                yield answer
            finally:
                reply.close()
                use = answer.use._replace(first_text_s=waited_s)
                self.metrics.note_request(call.model, caller, answer.status)
                self.metrics.note_use(call.model, caller, use)
                self._usage.note(caller, call.model, use)
        finally:
            self._open -= 1

    async def _begin(self, call: Call, caller: str) -> Reply:
        """Check the limits of a caller, and find a replica that begins to answer."""
        try:
            await self._usage.check_limits(caller)
            return await self._find_reply(call)
        except Problem as problem:
            model = call.model if call.model in self._replicas.models() else "unknown"
            self.metrics.note_request(model, caller, problem.status)
            raise

    async def models(self, authorization: str) -> list[str]:
        """List the models that a caller may use.

        Raises:
            Problem: its key is not valid.
        """
        found = []
        await self._callers.admit(authorization, "")
        for model in self._replicas.models():
            with suppress(Problem):
                await self._callers.admit(authorization, model)
                found.append(model)
        return found

    async def exposition(self, authorization: str) -> bytes:
        """Return the metrics, for which any key will do.

        Raises:
            Problem: its key is not valid.
        """
        await self._callers.admit(authorization, "")
        return self.metrics.exposition()

    async def _find_reply(self, call: Call) -> Reply:
        """Ask replicas until one begins to answer."""
        end = time.monotonic() + self._wait_s
        asked: set[KnownReplica] = set()
        victims, why, pause_s = 0, "no replica serves it", _PAUSE_S
        while True:
            replica = self._replicas.choose(call.model, call.conversation, asked)
            if replica is None:
                if not asked:
                    await self._check_model(call.model)
                if time.monotonic() > end:
                    message = f"{call.model!r} cannot answer now: {why}"
                    raise Problem(HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5)
                asked.clear()
                await asyncio.sleep(pause_s)
                pause_s = min(1.5 * pause_s, _PAUSE_S_MAX)
                continue
            asked.add(replica)
            try:
                reply = await ask(self._http, replica, call.path, call.body, self._limits)
            except TryAnother as error:
                why = str(error)
                log.warning("replica failed", replica=replica.name, why=why)
                replica.note_failure()
                self.metrics.note_failure(call.model, replica.name)
                victims += error.had_request
                if victims >= VICTIMS_MAX:
                    message = f"{victims} replicas failed with this request: {why}"
                    raise Problem(HTTPStatus.BAD_GATEWAY, message, "engine_failed") from error
            else:
                replica.note_success()
                return reply

    async def _check_model(self, model: str) -> None:
        """Check that a model without replicas exists: then one may come soon.

        Raises:
            Problem: it does not.
        """
        if model in self._replicas.models():
            return
        try:
            exists = await self._registry.current(model) is not None
        except Unavailable:  # nobody knows
            exists = True
        except KVError:  # it is no name of a model
            exists = False
        if not exists:
            raise unknown_model(model)
