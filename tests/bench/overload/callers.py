"""The clients of the overload benchmark, each reduced to a function that makes one call.

They also run with earlier releases, so they use only the public interface.
"""

import asyncio
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from http import HTTPStatus
from typing import Final, Literal

import kvstore
from kvstore import recipes

VALUE: Final = b"x" * 100
BULK_TIMEOUT_S: Final = 60
THREADS_PER_CLIENT_MAX: Final = 128
"""Enough that no call of a blocking client waits for a thread."""

Outcome = Literal["success", "failure", "unknown"]
Caller = Callable[[list[str]], Awaitable[Outcome]]
"""Makes one call. Only the asyncio client takes more than one key."""


async def _outcome_of(call: Awaitable[object]) -> Outcome:
    try:
        await call
    except kvstore.KVError as error:
        errors = error.errors.values() if isinstance(error, kvstore.PartialFailure) else [error]
        is_unknown = any(isinstance(each, kvstore.OutcomeUnknown) for each in errors)
        return "unknown" if is_unknown else "failure"
    return "success"


def writer(db: kvstore.AsyncClient) -> Caller:
    """Return a function that writes keys with this client."""
    return lambda keys: _outcome_of(
        db.put(keys[0], VALUE) if len(keys) == 1 else db.put_many(dict.fromkeys(keys, VALUE))
    )


def reader(db: kvstore.AsyncClient) -> Caller:
    """Return a function that reads keys with this client, and waits as long as a bulk job would."""
    return lambda keys: _outcome_of(db.get_many(keys, timeout=BULK_TIMEOUT_S))


async def lock_holder(db: kvstore.AsyncClient, ttl_s: float) -> Caller:
    """Acquire a lock, and return a function whose writes commit only while the lock is held."""
    lock = recipes.lock(db, "{lock}", ttl=ttl_s)
    await lock.acquire()

    async def write(tx: kvstore.AsyncTransaction, key: str) -> None:
        lock.check(tx=tx)
        tx.put(lock.key + key, VALUE)

    return lambda keys: _outcome_of(db.transact(lambda tx: write(tx, keys[0])))


async def _asyncio_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Caller:
    return writer(await stack.enter_async_context(kvstore.connect_async(url, timeout=timeout_s)))


async def _blocking_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Caller:
    db = stack.enter_context(kvstore.connect(url, timeout=timeout_s))
    threads = stack.enter_context(ThreadPoolExecutor(THREADS_PER_CLIENT_MAX))
    return lambda keys: _outcome_of(asyncio.wrap_future(threads.submit(db.put, keys[0], VALUE)))


async def _http_client(stack: AsyncExitStack, url: str, timeout_s: float) -> Caller:
    import aiohttp

    session = aiohttp.ClientSession(url, connector=aiohttp.TCPConnector(limit=0))
    await stack.enter_async_context(session)

    async def write(keys: list[str]) -> Outcome:
        try:
            async with asyncio.timeout(timeout_s):
                answer = await session.put(f"/v1/kv/{keys[0]}", data=VALUE)
                await answer.read()
        except TimeoutError, aiohttp.ClientError:
            return "unknown"
        if answer.ok:
            return "success"
        return "unknown" if answer.status == HTTPStatus.GATEWAY_TIMEOUT else "failure"

    return write


async def _etcd_client(stack: AsyncExitStack, address: str, timeout_s: float) -> Caller:
    from tests.bench.compare.etcd import CHANNEL_OPTIONS, grpc, put_request, rpc

    channel = await stack.enter_async_context(grpc.aio.insecure_channel(address, CHANNEL_OPTIONS))
    stub = rpc.KVStub(channel)

    async def write(keys: list[str]) -> Outcome:
        try:
            await stub.Put(put_request(keys[0], VALUE), timeout=timeout_s)
        except grpc.RpcError as error:
            return "failure" if error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED else "unknown"
        return "success"

    return write


CONNECT: Final[dict[str, Callable[[AsyncExitStack, str, float], Awaitable[Caller]]]] = {
    "puts": _asyncio_client,
    "batches": _asyncio_client,
    "blocking puts": _blocking_client,
    "HTTP puts": _http_client,
    "etcd puts": _etcd_client,
}
