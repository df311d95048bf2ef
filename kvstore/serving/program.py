"""Helpers for the main functions of both the replica and the gateway."""

import asyncio
import socket
from typing import Any

import aiohttp

from kvstore.common.setting_values import is_loopback, split_address
from kvstore.common.tasks import start_awaited
from kvstore.system.signals import stop_signals_caught


def http_client(connect_s: float, **connections: Any) -> aiohttp.ClientSession:
    """Return an HTTP client that has no limit on the number of connections.

    Its only timeout is ``connect_s`` seconds for connecting. ``connections`` are options for
    `aiohttp.TCPConnector`.
    """
    return aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=None, sock_connect=connect_s),
        connector=aiohttp.TCPConnector(limit=0, **connections),
        cookie_jar=aiohttp.DummyCookieJar(),
    )


def name_of(url: str) -> str:
    """Return a name for the replica or gateway that runs on this machine and listens at ``url``.

    The name is the URL's ``host:port``, so it survives restarts. A loopback host, such as
    127.0.0.1, is replaced by this machine's hostname.
    """
    host, port = split_address(url.partition("://")[2])
    # Prefer the host in the URL, because two machines can have the same hostname. The exception
    # is a loopback address, which is the same on every machine.
    return f"{socket.gethostname() if is_loopback(host) else host}:{port}"


async def until_signal(*tasks: asyncio.Task[None]) -> None:
    """Wait for SIGTERM or Ctrl-C. If a task fails first, raise its error."""
    stop = asyncio.Event()
    waiting = start_awaited(stop.wait())
    with stop_signals_caught(stop.set):  # a second signal ends the process at once
        done, _ = await asyncio.wait({waiting, *tasks}, return_when=asyncio.FIRST_COMPLETED)
    waiting.cancel()
    for task in done:
        task.result()
