"""The common names of the certificates of nodes, administrators and services."""

from collections.abc import Mapping
from typing import Any, Final

NODE_NAME: Final = "kvstore-node"
"""The certificate common name of cluster members.

Where callers need credentials, only a certificate with this name makes a caller a member: no token
does, and no other certificate.
"""

ADMIN_NAME: Final = "kvstore-admin"
"""The certificate common name of administrators, who may do everything that a client can do."""

SERVICE_NAME: Final = "kvstore-service"
"""The certificate common name of gateways and model replicas, which gives no rights in the store.

The cluster's authority signs it, so clients have to refuse it where they expect a node.
"""


def common_name(certificate: Mapping[str, Any] | None) -> str:
    """Read the common name from what `ssl.SSLObject.getpeercert` returns; empty if there is none.

    >>> common_name({"subject": ((("organizationName", "A"),), (("commonName", "kvstore-node"),))})
    'kvstore-node'
    """
    for parts in (certificate or {}).get("subject", ()):
        for name, value in parts:
            if name == "commonName":
                return str(value)
    return ""
