"""Keeps a gateway from opening a cluster without tokens to other machines.

A gateway lets the nodes decide what each caller may do. So it is open to everybody if a node is.
The gateway's URL does not show that: a node with ``--certs --insecure`` has TLS, and admits
everybody. Therefore the nodes are asked.
"""

import asyncio
import time
from typing import Final

import click

from kvstore.client.address import Target
from kvstore.client.exchange import NotSent, Send
from kvstore.client.transport.streams import StreamTransport
from kvstore.errors import SetupError
from kvstore.wire.protocol import RouteQuery, Routes

_RETRY_S: Final = 1.0


async def require_tokens(target: Target, host: str) -> None:
    """Check that the cluster refuses callers without a token. Wait until a node answers.

    Args:
        target: The cluster.
        host: The address on which the gateway is to listen, for the error message.

    Raises:
        SetupError: the cluster has no TLS, or a node in its URL admits callers without a token.
    """
    while target.credentials.uses_tls:
        replies = await asyncio.gather(*(_ask_without_token(target, seed) for seed in target.seeds))
        if any(isinstance(reply, Routes) for reply in replies):
            break
        if any(isinstance(reply, NotSent) and reply.refused == "auth" for reply in replies):
            return
        why = getattr(replies[0], "detail", "an unexpected answer")
        click.echo(f"kvstore: cannot reach the store, will retry: {why}", err=True)
        await asyncio.sleep(_RETRY_S)
    raise SetupError(
        f"on {host} anybody could use this gateway, because its cluster does not require tokens: "
        "secure the cluster (docs/operate/security.md) and set KVSTORE_CERTS, or give --insecure "
        "if only trusted machines can connect"
    )


async def _ask_without_token(target: Target, address: str) -> object:
    """Ask a node for its routing table, and return the reply or the failure."""
    credentials = target.credentials.for_caller("")
    transport = StreamTransport(connect_timeout=target.connect_timeout, credentials=credentials)
    try:
        deadline = time.monotonic() + target.timeout
        (reply,) = await transport.exchange([Send(address, RouteQuery(1))], deadline)
    finally:
        await transport.close()
    return reply
