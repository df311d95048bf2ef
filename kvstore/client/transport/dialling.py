"""Connecting to a host name, which may have several addresses, some of them dead.

One name may stand for all nodes of a cluster, or IPv6 may lead nowhere. The standard library would
spend all of the time on the first address. On an event loop the addresses are tried side by side;
the blocking client gives each of them an equal share of the time (`transport.connecting`).

A frozen or starting node still accepts TCP connections. So if the addresses may be those of
different nodes, whole handshakes compete (`first_to_accept`), and not only TCP connections.
"""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from contextlib import suppress

from kvstore.client.exchange import NotSent
from kvstore.client.transport.names import AddressInfos, is_numeric, looked_up, may_be_several_nodes
from kvstore.client.transport.silence import NEXT_ADDRESS_S
from kvstore.common.setting_values import split_address
from kvstore.common.shared_directory import LocalAddress
from kvstore.common.tasks import start_awaited


class _Resolved(str):
    """A ``name:port`` with the IP addresses to connect to. TLS still verifies the name."""

    address_infos: AddressInfos


async def nodes_behind(address: str) -> list[str]:
    """Return a copy of ``address`` for each node behind it, which `dial_async` takes to that node.

    Raises:
        OSError: the host is unknown.
    """
    if isinstance(address, LocalAddress):
        return [address]
    host, port = split_address(address)
    if is_numeric(host):
        return [address]
    found = await resolve_async(host, port)
    groups = [[info] for info in found] if may_be_several_nodes(found) else [found]
    nodes: list[str] = []
    for address_infos in groups:
        node = _Resolved(address)
        node.address_infos = address_infos
        nodes.append(node)
    return nodes


async def first_to_accept[Protocol: asyncio.BaseProtocol](
    nodes: list[str],
    connect: Callable[[str], Awaitable[Protocol | NotSent]],
    close: Callable[[Protocol], None],
    seconds: float,
) -> Protocol | NotSent:
    """Connect to one of ``nodes``. Try the next as well after a failure, or `NEXT_ADDRESS_S`.

    A failure is permanent only if all are, or if a node denies the client's credentials.

    Args:
        nodes: The result of `nodes_behind`.
        connect: Connects to a node, and performs the handshake.
        close: Closes a connection that succeeded just before the caller was cancelled.
        seconds: The time until ``connect`` gives up. All nodes are tried within it.
    """
    delay_s = min(NEXT_ADDRESS_S, seconds / len(nodes))
    waiting = list(nodes)
    running: set[asyncio.Task[None]] = set()
    failures: list[NotSent] = []
    decided: list[Protocol | NotSent] = []

    async def attempt(node: str) -> None:
        result = await connect(node)
        if isinstance(result, NotSent) and not result.is_denied:
            failures.append(result)
            return
        decided.append(result)
        waiting.clear()
        for other in running - {asyncio.current_task()}:
            other.cancel()  # at once, or a second one could succeed in this loop iteration

    try:
        while waiting or running:
            if waiting:
                running.add(start_awaited(attempt(waiting.pop(0))))
            wait_s = delay_s if waiting else None
            done, running = await asyncio.wait(
                running, timeout=wait_s, return_when="FIRST_COMPLETED"
            )
            for task in done:
                if not task.cancelled():
                    task.result()
    except BaseException:
        if decided and not isinstance(decided[0], NotSent):
            close(decided[0])
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        raise
    return decided[0] if decided else min(failures, key=_failure_order)


def _failure_order(failure: NotSent) -> tuple[bool, ...]:
    """Sort temporary failures first, and among them those that explain the most."""
    return failure.permanent, not failure.of_credentials, not failure.refused


async def dial_async[Protocol: asyncio.BaseProtocol](
    address: str, make: Callable[[], Protocol], context: ssl.SSLContext | None = None
) -> tuple[asyncio.BaseTransport, Protocol]:
    """Connect to ``host:port`` on an event loop. The caller sets the time limit.

    Every quarter of a second another address of the host is tried in parallel, and the first
    connection that succeeds is used (Happy Eyeballs, RFC 8305).

    Raises:
        OSError: no address of the host accepts a connection.
    """
    loop = asyncio.get_running_loop()
    if isinstance(address, LocalAddress):
        return await loop.create_connection(make, sock=address.connect())
    host, port = split_address(address)
    name = None if context is None else host
    if not is_numeric(host):
        if isinstance(address, _Resolved):
            address_infos = address.address_infos
        else:
            address_infos = await resolve_async(host, port)
        if len(address_infos) > 1:
            from aiohappyeyeballs import start_connection  # most clients never need it

            sock = await start_connection(address_infos, happy_eyeballs_delay=NEXT_ADDRESS_S)
            return await loop.create_connection(make, sock=sock, ssl=context, server_hostname=name)
        *_, socket_address = address_infos[0]
        host = str(socket_address[0])
        port = socket_address[1]
    return await loop.create_connection(make, host, port, ssl=context, server_hostname=name)


async def resolve_async(host: str, port: int) -> AddressInfos:
    """Return the addresses of a host. The caller sets the time limit.

    Raises:
        OSError: the host is unknown.
    """
    loop = asyncio.get_running_loop()
    found = looked_up(host, port)
    waiter: asyncio.Future[None] = loop.create_future()

    def resume() -> None:
        if not waiter.done():  # else it was cancelled
            waiter.set_result(None)

    def wake(_: object) -> None:
        with suppress(RuntimeError):  # the loop was closed meanwhile
            loop.call_soon_threadsafe(resume)

    found.add_done_callback(wake)
    await waiter
    return list(found.result())
