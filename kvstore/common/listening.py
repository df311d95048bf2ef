"""The sockets that nodes, replicas and gateways listen on."""

from __future__ import annotations

import socket
from contextlib import suppress

from kvstore.system.sockets import reuse_address


def open_sockets(host: str, port: int, *aliases: str) -> list[socket.socket]:
    """Return a socket bound to `port` for each address of `host` and `aliases`, not listening yet.

    With the host ``::``, the IPv6 socket also accepts IPv4 connections.

    Raises:
        OSError: the host cannot be resolved, or one of its addresses cannot be bound.
    """
    found = [
        info
        for each in (host, *aliases)
        for info in socket.getaddrinfo(each, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    ]
    opened: list[socket.socket] = []
    try:
        for family, kind, protocol, _, address in dict.fromkeys(found):
            sock = socket.socket(family, kind, protocol)
            opened.append(sock)
            reuse_address(sock)
            if family == socket.AF_INET6:
                includes_ipv4 = host == "::"
                with suppress(OSError):
                    sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not includes_ipv4)
            sock.setblocking(False)
            sock.bind(address)
    except OSError:
        for sock in opened:
            sock.close()
        raise
    return opened
