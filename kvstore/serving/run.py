"""What `kvstore models serve` and `kvstore models gateway` run."""

from __future__ import annotations

import asyncio
import socket
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

import aiohttp
from msgspec import to_builtins

import kvstore
from kvstore import recipes
from kvstore.client.lowlevel import parse_url
from kvstore.errors import SetupError, Unavailable
from kvstore.log import get_logger
from kvstore.serving.callers import Callers
from kvstore.serving.exchange import Upstream
from kvstore.serving.gateway import Gateway
from kvstore.serving.http_api import HttpApi
from kvstore.serving.ports import Port, background, listening
from kvstore.serving.records import PREFIX, GatewayRecord, Limits, gateway_key
from kvstore.serving.replica import TTL_S, Replica
from kvstore.serving.replica_port import replica_app
from kvstore.serving.replicas import Replicas
from kvstore.serving.usage import Usage
from kvstore.setting_values import is_loopback, split_address
from kvstore.system import stop_signals_caught

if TYPE_CHECKING:
    from collections.abc import Sequence
    from contextlib import AbstractAsyncContextManager

    from kvstore.recipes.aio import AsyncLiveCopy
    from kvstore.serving.engine import EngineSettings
    from kvstore.serving.replies import TimeLimits

log = get_logger(__name__)


async def run_replica(
    cluster: str,
    timeout: float,
    port: Port,
    model: str,
    settings: EngineSettings,
    **options: Any,
) -> None:
    """Run a replica until SIGTERM or Ctrl-C; ``options`` are those of `Replica`."""
    # uvicorn and llama.cpp close a connection after 5 idle seconds, also as a request sets out.
    async with (
        _http_client(5, keepalive_timeout=3) as http,
        kvstore.connect_async(cluster, timeout=timeout) as db,
    ):
        replica = Replica(db, http, model, settings, grace_s=port.grace_s, **options)
        app = replica_app(replica)
        async with (
            listening(app, port) as url,
            background(replica.follow()) as following,
            background(replica.run(url, _name(url))) as running,
        ):
            log.info("replica runs", model=model, url=url)
            await _until_signal(following, running)
            log.info("replica ends", model=model, url=url)


async def run_gateway(
    cluster: str,
    timeout: float,
    port: Port,
    limits: Limits,
    times: TimeLimits,
    *,
    grpc_port: int | None,
    origins: Sequence[str],
    wait_s: float,
    require_tls: bool,
    private_metrics: bool,
) -> None:
    """Run a gateway until SIGTERM or Ctrl-C."""
    callers = Callers(cluster)
    if private_metrics and callers.is_open:
        raise SetupError(
            "--private-metrics needs keys, and this cluster has none: see docs/operate/security.md"
        )
    trust = parse_url(cluster).credentials.context or True  # replicas have the same authority
    async with (
        kvstore.connect_async(cluster, timeout=timeout) as db,
        _http_client(times.connect, ssl=trust) as http,
    ):
        replicas = Replicas(has_tls=port.certs is not None, require_tls=require_tls)
        known: AsyncLiveCopy = recipes.live_copy(
            db, PREFIX, on_change=lambda key: replicas.update(str(key), known.get(key))
        )
        usage = Usage(db, known, limits)
        upstream = Upstream(http, replicas, times, wait_s)
        gateway = Gateway(db, upstream, callers, usage, private_metrics=private_metrics)
        app = HttpApi(gateway, origins, has_keys=not callers.is_open).app()
        await _reach(db)
        async with (
            known,
            background(usage.run()),
            listening(app, port) as url,
        ):
            record = to_builtins(GatewayRecord(url))
            grpc_api = _grpc_api(gateway, port, grpc_port)
            async with (
                grpc_api as grpc_address,
                recipes.announce(db, gateway_key(_name(url)), record, ttl=TTL_S),
            ):
                log.info("gateway runs", url=url, grpc=grpc_address)
                await _until_signal()
                log.info("gateway ends", url=url)


def _http_client(connect_s: float, **connections: Any) -> aiohttp.ClientSession:
    """Return a client for any number of requests, which may take any time."""
    return aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=connect_s),
        connector=aiohttp.TCPConnector(limit=0, **connections),
        cookie_jar=aiohttp.DummyCookieJar(),
    )


async def _reach(db: kvstore.AsyncClient) -> None:
    """Wait for the store: after a power failure, all machines start at the same time."""
    while True:
        try:
            await db.get(PREFIX)
        except Unavailable as error:
            log.warning("cannot reach the store, will retry", why=str(error))
            await asyncio.sleep(1)
        else:
            return


def _grpc_api(
    gateway: Gateway, port: Port, number: int | None
) -> AbstractAsyncContextManager[str | None]:
    """Return the gRPC port, if one is wanted.

    Raises:
        SetupError: gRPC is not installed.
    """
    if number is None:
        return nullcontext()
    try:
        from kvstore.serving.grpc_api import listening_for_grpc
    except ModuleNotFoundError as error:
        raise SetupError(f"{error.name} is not installed: pip install grpcio protobuf") from error
    return listening_for_grpc(gateway, port._replace(number=number))


def _name(url: str) -> str:
    """Return a name that no other replica or gateway has, and that stays the same.

    Machines can have the same name, but not the same address.
    """
    host, port = split_address(url.partition("://")[2])
    return f"{socket.gethostname() if is_loopback(host) else host}:{port}"


async def _until_signal(*tasks: asyncio.Task[None]) -> None:
    """Wait for SIGTERM or Ctrl-C. If a task fails first, raise its error."""
    stop = asyncio.Event()
    waiting = asyncio.create_task(stop.wait())
    with stop_signals_caught(stop.set):  # the second one ends the process at once
        done, _ = await asyncio.wait({waiting, *tasks}, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    for task in done:
        task.result()
