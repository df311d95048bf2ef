"""Choose the address on which a node listens if its machine was given by name.

Debian maps a machine's own name to 127.0.1.1, where no other machine reaches it. Such a node
listens on the address that its name has elsewhere, and not on all interfaces: one may be public.
"""

import socket
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import ip_address

from scripts.bootstrap.machines import MachineError, Machines, complain
from scripts.bootstrap.options import Node, is_ip_address


def listening_host(node: Node, nodes: Sequence[Node], machines: Machines) -> str:
    """Return the ``--host`` of ``node``, which is one of ``nodes``."""
    if node.is_loopback or is_ip_address(node.host):
        return node.host
    own = _resolve_on(node, node.host, machines)
    if not own or any(map(_is_external, own)):
        return node.host
    if address := next(filter(_is_external, _resolve_elsewhere(node, nodes, machines)), None):
        return address
    complain(
        f"warning: {node.host} resolves only to {own[0]}, so other machines cannot reach "
        f"{node.name} or join it. If they should, specify that machine by its IP address"
    )
    return node.host


def _resolve_elsewhere(node: Node, nodes: Sequence[Node], machines: Machines) -> Iterator[str]:
    """Yield the addresses of a node's name on the other machines, then on the operator's."""
    for other in nodes:
        if other.host != node.host:
            with suppress(MachineError):  # the start of that node reports it
                yield from _resolve_on(other, node.host, machines)
    with suppress(OSError):
        yield from (str(address[0]) for *_, address in socket.getaddrinfo(node.host, None))


def _resolve_on(node: Node, name: str, machines: Machines) -> list[str]:
    """Return the addresses of ``name`` on a node's machine; none if it has no `getent`."""
    words = machines.bash(node, 'getent ahosts "$1" 2>/dev/null || true', name).split()
    return list(filter(is_ip_address, words))


def _is_external(text: str) -> bool:
    address = ip_address(text)
    return not (address.is_loopback or address.is_unspecified)
