"""The security of one node in one object: its certificate, its callers and its audit log.

Two settings give four ways to run a node:

====================  ==========================================================================
neither               plain connections, every caller may do everything: for loopback
``certs``             TLS is required, and so are credentials
``certs, insecure``   both kinds of connections, and credentials are not required: the step between
``insecure``          like neither, but also beyond loopback
====================  ==========================================================================
"""

import time
from collections.abc import Callable
from pathlib import Path

from kvstore.security.audit import AuditLog
from kvstore.security.expiry import days_until, token_warnings
from kvstore.security.guard import Guard
from kvstore.security.tls import Credentials
from kvstore.security.trust import Trust


class NodeSecurity:
    """The security state of one node: its TLS certificate, caller authentication and audit log.

    Args:
        certs: The folder with this node's certificate; None to run without TLS.
        insecure: Whether to also accept connections without TLS, and callers without credentials.
        audit_log: The file of the audit log; None to keep no audit log.
        node: The node's name, for the audit log.

    Raises:
        SetupError: a certificate file or the audit log file cannot be used.
    """

    def __init__(
        self,
        certs: Path | None = None,
        *,
        insecure: bool = False,
        audit_log: Path | None = None,
        node: str = "",
    ) -> None:
        self.credentials = Credentials(certs, is_node=True) if certs is not None else None
        self.insecure = insecure
        self.allows_plain = insecure or certs is None
        self.audit = AuditLog(audit_log, node)
        self.unix_s: Callable[[], float] = time.time
        """The time by which tokens expire. A starting node replaces it with the cluster's time."""
        self.guard = Guard(
            is_open=self.allows_plain,
            audit=self.audit,
            unix_s=lambda: self.unix_s(),
        )

    def certificate_days(self) -> float | None:
        """Return the days until the certificate or its authority expires; None without TLS."""
        return None if self.credentials is None else days_until(self.credentials.expiry.earliest)

    def authority_days(self) -> float | None:
        """Days until the CA that signed this node's certificate expires; None without a CA."""
        end = self.credentials.expiry.authority if self.credentials else None
        return None if end is None else days_until(end)

    def trust(self) -> Trust:
        """Return the authorities that this node trusts, and those that signed its certificate."""
        return Trust([], []) if self.credentials is None else self.credentials.trust

    def problems(self) -> list[str]:
        """List the urgent TLS problems: failed connections to other nodes, and expiry warnings."""
        if self.credentials is None:
            return []
        refused = self.credentials.refused.by_address().items()
        return [
            *(f"this node cannot connect to {address}: {why}" for address, why in refused),
            *self.credentials.expiry.problems("this node's"),
        ]

    def advice(self) -> list[str]:
        """Return warnings about unusable new certificate files, and expiring CAs and tokens."""
        if self.credentials is None:
            return []
        unusable = self.credentials.unusable
        return [
            *([f"this node could not start again, because {unusable}"] if unusable else []),
            *self.credentials.expiry.advice("this node's"),
            *token_warnings(self.guard.expiring_tokens()),
        ]

    def refused_addresses(self) -> list[str]:
        """Return the addresses of the nodes that this node cannot reach due to a certificate."""
        return [] if self.credentials is None else [*self.credentials.refused.by_address()]

    def close(self) -> None:
        """Close the audit log."""
        self.audit.close()
