"""The clients of the overload benchmark, each reduced to a function that writes keys.

They also run with the last release, so they use only its public interface.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from http import HTTPStatus
from typing import TYPE_CHECKING, Final, Literal

import kvstore

if TYPE_CHECKING:
    from contextlib import AsyncExitStack

VALUE: Final = b"x" * 100
THREADS_PER_CLIENT: Final = 16

Outcome = Literal["success", "failure", "unknown"]
Write = Callable[[list[str]], Awaitable[Outcome]]
"""Makes one call. Only the asyncio client takes more than one key."""


async def _outcome_of(call: Awaitable[object]) -> Outcome:
    try:
        await call
    except kvstore.KVError as error:
        errors = error.errors.values() if isinstance(error, kvstore.PartialFailure) else [error]
        is_unknown = any(isinstance(each, kvstore.OutcomeUnknown) for each in errors)
        return "unknown" if is_unknown else "failure"
    return "success"


async def _asyncio_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Write:
    db = await stack.enter_async_context(kvstore.connect_async(url, timeout=timeout_s))
    return lambda keys: _outcome_of(
        db.put(keys[0], VALUE) if len(keys) == 1 else db.put_many(dict.fromkeys(keys, VALUE))
    )


async def _blocking_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Write:
    db = stack.enter_context(kvstore.connect(url, timeout=timeout_s))
    threads = stack.enter_context(ThreadPoolExecutor(THREADS_PER_CLIENT))
    return lambda keys: _outcome_of(asyncio.wrap_future(threads.submit(db.put, keys[0], VALUE)))


async def _http_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Write:
    import aiohttp

    session = aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0))
    await stack.enter_async_context(session)

    async def write(keys: list[str]) -> Outcome:
        try:
            async with asyncio.timeout(timeout_s):
                answer = await session.put(f"/v1/kv/{keys[0]}", data=VALUE)
                await answer.read()
        except (TimeoutError, aiohttp.ClientError):
            return "unknown"
        if answer.ok:
            return "success"
        return "unknown" if answer.status == HTTPStatus.GATEWAY_TIMEOUT else "failure"

    return write


async def _etcd_client(stack: AsyncExitStack, address: str, timeout_s: float) -> Write:
    from scripts.compare.etcd import CHANNEL_OPTIONS, grpc, put_request, rpc

    channel = await stack.enter_async_context(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))
    stub = rpc.KVStub(channel)

    async def write(keys: list[str]) -> Outcome:
        try:
            await stub.Put(put_request(keys[0], VALUE), timeout=timeout_s)
        except grpc.RpcError as error:
            return "failure" if error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED else "unknown"
        return "success"

    return write


CONNECT: Final[dict[str, Callable[[AsyncExitStack, str, float], Awaitable[Write]]]] = {
    "puts": _asyncio_client,
    "batches": _asyncio_client,
    "blocking puts": _blocking_client,
    "HTTP puts": _http_client,
    "etcd puts": _etcd_client,
}
