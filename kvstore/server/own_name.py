"""Keeps a node reachable under its advertised name from its own machine.

Debian maps a machine's own name to 127.0.1.1. Local clients, and the further nodes of
``--processes``, connect there. So a node that listens on one external address listens there too.
"""

import asyncio
import socket
from contextlib import suppress
from typing import Final

from kvstore.client.transport.dialling import resolve_async
from kvstore.common.setting_values import ip_address, is_loopback, split_address

LOOKUP_TIMEOUT_S: Final = 0.5
"""Enough for ``/etc/hosts``. An unreachable name server must not delay the start for long."""


async def loopback_aliases(host: str, port: int, advertised_address: str) -> list[str]:
    """Return the loopback addresses of the advertised name at which ``port`` is free."""
    name, _ = split_address(advertised_address)
    bound = ip_address(host)
    is_external = bound is not None and not (bound.is_loopback or bound.is_unspecified)
    if not is_external or ip_address(name) is not None or is_loopback(name):
        return []
    aliases = set()
    with suppress(OSError):  # the name is unknown here, or a proxy has the port
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            address_infos = await resolve_async(name, port)
        for family, *_, address in address_infos:
            if is_loopback(address[0]):
                socket.create_server(address, family=family).close()
                aliases.add(address[0])
    return sorted(aliases)
