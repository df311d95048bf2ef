"""The machine of a node is the host of its advertised address.

So the topology needs no field for it. Names are not resolved: nodes that advertise one machine
under different names count as different machines, and so do containers with addresses of their own.
Only zones can tell placement about those.
"""

from functools import lru_cache
from ipaddress import IPv6Address
from typing import Final

from kvstore.cluster.limits import NODES_MAX

LOOPBACK: Final = "127.0.0.1"
"""The machine name for ``127.0.0.1``, ``localhost`` and ``::1``. Other loopback addresses count as
separate machines, so that several machines can be simulated on one."""


@lru_cache(maxsize=2 * NODES_MAX)
def machine_of(address: str) -> str:
    """Return the name of a node's machine: the normalised host of its ``host:port`` address.

    Host names are put in lower case, and IPv6 addresses in their short form. ``localhost`` and
    ``::1`` become ``127.0.0.1``, so that all three count as one machine.

    >>> machine_of("DB1:7401"), machine_of("[::1]:7401"), machine_of("[FD00:0::1]:7401")
    ('db1', '127.0.0.1', 'fd00::1')
    """
    return machine_named(address.rpartition(":")[0])


def machine_named(host: str) -> str:
    """Normalise a host name or an IP address to the name that identifies its machine."""
    host = host.strip("[]").lower()
    if ":" in host:
        try:
            address = IPv6Address(host)
        except ValueError:
            return host
        host = str(address.ipv4_mapped or address)
    return LOOPBACK if host in ("localhost", "::1") else host
