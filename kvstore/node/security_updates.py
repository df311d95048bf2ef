"""Keeps a node's certificate and the cluster's access tokens up to date.

Once a second: new certificate files are loaded, the list of tokens is read from the system slot,
and connections whose token was revoked or has expired are closed. A node that cannot reach the
system slot goes on with the tokens that it knows. They are on its disk as well, so that it knows
them when it starts again.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

from kvstore.client.system_slot import SystemSlot
from kvstore.client.token_record import TokenRecord
from kvstore.common.log import get_logger
from kvstore.errors import KVError
from kvstore.node.dependencies import Dependencies
from kvstore.node.ports.port import Port
from kvstore.security.expiry import WarningLog, token_warnings
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tokens import decode_tokens, encode_tokens
from kvstore.storage import keyspace
from kvstore.storage.engine import Table
from kvstore.wire.protocol import Request, Response

log = get_logger(__name__)

INTERVAL_S: Final = 1.0
READ_TIMEOUT_MS: Final = 1_000
NO_TOKENS_INTERVAL_S: Final = 0.05
"""Polling interval while the node has no token list yet, and therefore admits no client."""


class SecurityUpdates:
    """The background task that reloads a node's certificate and access tokens.

    Args:
        deps: The node's shared services, such as its clock and storage engine.
        security: Has the certificate and the tokens that are kept up to date.
        port: The node's port, which closes connections whose token was revoked or has expired.
        submit: Carries out a request (`Node.submit`).
    """

    def __init__(
        self,
        deps: Dependencies,
        security: NodeSecurity,
        port: Port,
        submit: Callable[[Request], Awaitable[Response]],
    ) -> None:
        self._security = security
        self._port = port
        self._log = WarningLog()
        self._record = TokenRecord(SystemSlot(submit, deps.clock.now_ms, deps.rng))
        self._version: bytes | None = None
        self._engine = deps.engine
        self._commit = deps.commit
        known = self._engine.get(Table.META, keyspace.TOKENS)
        if security.credentials and known is not None:
            with _logging_unreadable_tokens():
                security.guard.learn(decode_tokens(known))

    async def run(self) -> None:
        """Keep reloading the node's TLS certificate and the cluster's access tokens.

        Returns at once if the node has no certificate, because such a node does not require tokens.
        """
        while credentials := self._security.credentials:
            await self._read_tokens()
            self._port.end_revoked()
            expiring = self._security.guard.expiring_tokens()
            self._log.write(token_warnings(expiring), tokens=[token.name for token in expiring])
            if problem := credentials.refresh():
                log.error("the new certificate is not used", reason=problem)
            is_known = self._security.guard.knows_tokens
            await asyncio.sleep(INTERVAL_S if is_known else NO_TOKENS_INTERVAL_S)

    async def _read_tokens(self) -> None:
        with (
            suppress(KVError),
            _logging_unreadable_tokens(),
        ):  # without a quorum the known tokens stay valid
            stored = await self._record.read(READ_TIMEOUT_MS)
            if stored.version != self._version:
                self._version = stored.version
                self._security.guard.learn(stored.tokens)
                batch = self._engine.batch()
                batch.put(Table.META, keyspace.TOKENS, encode_tokens(stored.tokens))
                self._commit.write(batch, lambda: None)


@contextmanager
def _logging_unreadable_tokens() -> Iterator[None]:
    """Log and suppress the error of a token list that is damaged or from a later release."""
    try:
        yield
    except ValueError as error:
        log.error("the access tokens cannot be read", reason=str(error))
