"""The path of a request through a gateway, from the check of its key to the record of its usage.

`http_api` and `grpc_api` are the two ports. Each calls `Gateway.identify` to check the key before
it reads a body, and then calls `Gateway.answer`::

    calls         validates the request
    limits        applies the rate limits of the key
    exchange      chooses a replica, and another one if that fails
      failover    decides whether the replica or the request is to blame
      replies     asks one replica
      transcript  parses the answer while it is forwarded
    usage         records the usage, however the request has ended
"""

import asyncio
from collections import Counter
from contextlib import contextmanager, suppress
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from kvstore.errors import KVError, Unavailable
from kvstore.models import AsyncRegistry
from kvstore.serving.calls import Endpoint, check
from kvstore.serving.gateway.callers import Callers, unknown_model
from kvstore.serving.gateway.exchange import Exchange, Upstream
from kvstore.serving.gateway.metrics import GatewayMetrics
from kvstore.serving.gateway.replies import ClientLeft, Reply
from kvstore.serving.problems import Problem

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from kvstore import AsyncClient
    from kvstore.serving.gateway.replies import Send
    from kvstore.serving.gateway.usage import Usage
    from kvstore.serving.gateway.use import Use

OPEN_MAX: Final = 2_000
"""Limit on concurrent requests. Above it, up to twice this number, only keys with few open requests
are admitted."""

_RESERVE_SHARES: Final = 10
"""Divisor for an API key's share of the remaining capacity once `OPEN_MAX` is reached.

A key is admitted only while its open requests for the model are under a tenth of that capacity.
"""

CLIENT_LEFT: Final = 499
"""The HTTP status that the metrics record when the client disconnects, as in nginx."""


class Gateway:
    """The core of the model-serving gateway: the request handling that HTTP and gRPC share.

    Args:
        db: A client of the cluster.
        upstream: The model replicas to which requests are forwarded.
        callers: Checks which API keys can use which models.
        usage: Records and limits the usage of each API key.
    """

    def __init__(self, db: AsyncClient, upstream: Upstream, callers: Callers, usage: Usage) -> None:
        self.limits: Final = upstream.limits
        self._upstream = upstream
        self._replicas = upstream.replicas
        self._callers = callers
        self._usage = usage
        self._metrics = GatewayMetrics()
        self._registry = AsyncRegistry(db)
        self._open = 0
        self._open_by_caller: Counter[tuple[str, str]] = Counter()

    async def identify(self, headers: Mapping[str, str]) -> str:
        """Return the API key from the headers of a request.

        Raises:
            Problem: the key is not valid.
        """
        key = headers.get("authorization", "")
        if key[:7].lower() == "bearer ":  # the scheme is case-insensitive (RFC 9110)
            key = key[7:]
        key = key.strip() or headers.get("x-api-key", "")
        await self._callers.admit(key, "")
        return key

    async def answer(
        self, key: str, endpoint: Endpoint, body: bytes, headers: Mapping[str, str], send: Send
    ) -> Reply:
        """Authorize a request, apply the rate limits, and return a replica's response.

        The events of a stream are passed to ``send`` as they arrive. Only the final events are in
        the returned reply.

        Raises:
            Problem: the request was refused, or its answer failed or was interrupted.
            ClientLeft: the client has disconnected or has stopped reading.
        """
        call = check(endpoint, body)
        model = self._replicas.model_of(call.name)
        admit = partial(self._callers.admit, key, model, call.name)
        caller = await admit()
        exchange = Exchange(self._upstream, self._metrics, call, model, headers, admit)
        status: int = HTTPStatus.INTERNAL_SERVER_ERROR
        reserved = 0
        try:
            with self._count_as_open(caller, model):
                reserved = await self._usage.limiter.reserve(caller, call, self._metrics)
                await self._check_model(model)
                reply = await exchange.run(send)
            await admit()  # the key may have been revoked during a long answer
        except Problem as problem:
            status = problem.status
            problem.sequence_number = exchange.next_sequence_number
            raise
        except ClientLeft, asyncio.CancelledError:
            status = HTTPStatus.OK if exchange.is_finished else CLIENT_LEFT
            raise
        else:
            status = reply.status
            return reply
        finally:
            self._usage.limiter.release(caller, reserved)
            self._record(caller, model, status, exchange.use())

    async def models(self, key: str) -> list[str]:
        """List the model names that a caller with the API key ``key`` may use in requests.

        Each model is followed by its additional names, such as those of its LoRA adapters.
        """
        found = []
        for model in self._replicas.models():
            with suppress(Problem):
                await self._callers.admit(key, model)
                found += [model, *self._replicas.names(model)]
        return found

    async def exposition(self, key: str) -> bytes:
        """Return the metrics in Prometheus's text format.

        Raises:
            Problem: the API key ``key`` may not read the usage of other keys.
        """
        await self._callers.admit_to_usage(key)
        return self._metrics.exposition()

    def _record(self, caller: str, model: str, status: int, use: Use | None) -> None:
        if use is not None:
            self._usage.note(caller, model, use)
        elif not self._replicas.exists(model):
            model = "unknown"  # callers must not be able to create label values
        self._metrics.note_request(model, caller, status, use)

    @contextmanager
    def _count_as_open(self, caller: str, model: str) -> Iterator[None]:
        """Count a request against the limit on concurrent requests while the ``with`` block runs.

        Raises:
            Problem: too many requests are open.
        """
        owner = (caller, model)
        left = 2 * OPEN_MAX - self._open
        has_used_its_share = _RESERVE_SHARES * self._open_by_caller[owner] >= left
        if self._open >= OPEN_MAX and has_used_its_share:
            message = f"this gateway has {self._open:,} open requests: use more gateways"
            raise Problem(HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5)
        self._open += 1
        self._open_by_caller[owner] += 1
        try:
            yield
        finally:
            self._open -= 1
            self._open_by_caller[owner] -= 1
            if not self._open_by_caller[owner]:
                del self._open_by_caller[owner]

    async def _check_model(self, model: str) -> None:
        """Check that a model exists: it has a replica, or a current revision to serve.

        Raises:
            Problem: the model does not exist.
        """
        if self._replicas.exists(model):
            return
        try:
            exists = await self._registry.current(model) is not None
        except Unavailable:  # unknown, so let the request wait for a replica
            exists = True
        except KVError:  # not a valid model name
            exists = False
        if not exists:
            raise unknown_model(model)
