"""The cluster's access tokens in the system slot: read by every node, changed by administrators."""

import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import msgspec

from kvstore.client.address import parse_url
from kvstore.client.exchange import Broken, NotSent, Send, TimedOut
from kvstore.client.system_slot import SystemSlot
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.operations import ABSENT, Code, Conflict, Done, Failed, Found, Get, Put, Stale
from kvstore.cluster.records import VERSION_BYTES, decode_record
from kvstore.cluster.topology.system_slot import TOKENS_KEY
from kvstore.errors import AuthError, OutcomeUnknown, Unavailable
from kvstore.security.tokens import TokenList, decode_tokens, encode_tokens
from kvstore.system.clock import monotonic
from kvstore.wire.protocol import Request, Response


class StoredTokens(NamedTuple):
    """The stored list of access tokens and its version, both empty if no token ever existed."""

    tokens: TokenList
    version: bytes


class TokenRecord:
    """Reads and updates the cluster's list of access tokens.

    Args:
        slot: A client of the slot that holds the cluster's metadata.
    """

    def __init__(self, slot: SystemSlot) -> None:
        self._slot = slot

    async def read(self, timeout_ms: int) -> StoredTokens:
        """Read the current token list with a linearizable read.

        Raises:
            Unavailable: no primary of the system slot can be reached.
            AuthError: the caller is no administrator.
        """
        result = await self._slot.call(Get(TOKENS_KEY), b"", timeout_ms)
        if isinstance(result, Found):
            record = decode_record(result.record)
            return StoredTokens(decode_tokens(record.value), record.version)
        if isinstance(result, Failed) and result.code is Code.FORBIDDEN:
            raise AuthError(result.detail, reason="forbidden")
        if isinstance(result, Failed):
            raise Unavailable(f"the access tokens cannot be read: {result.detail}")
        return StoredTokens(TokenList(), ABSENT)

    async def change[T](
        self, edit: Callable[[TokenList], tuple[TokenList, T]], timeout_ms: int
    ) -> T:
        """Update the cluster's list of access tokens, retrying after a concurrent change.

        `edit` receives the current list, and returns the new list and a result. This method stores
        the new list and returns that result.

        Raises:
            Unavailable: nothing was written.
            OutcomeUnknown: the time ran out, and it is unknown whether the list was written.
            AuthError: the caller is not an administrator.
        """
        while True:
            stored = await self.read(timeout_ms)
            tokens, value = edit(stored.tokens)
            put = Put(TOKENS_KEY, msgspec.Raw(encode_tokens(tokens)), expect=stored.version)
            seen = stored.version or bytes(VERSION_BYTES)
            result = await self._slot.call(put, seen, timeout_ms)
            if isinstance(result, Done):
                return value
            if isinstance(result, Conflict | Stale):
                continue
            assert isinstance(result, Failed)
            if result.code is Code.FORBIDDEN:
                raise AuthError(result.detail, reason="forbidden")
            if result.code is Code.UNKNOWN:
                message = f"a change to the access tokens may have happened: {result.detail}"
                raise OutcomeUnknown(message, "")
            raise Unavailable(f"the access tokens were not changed: {result.detail}")


@asynccontextmanager
async def open_token_record(url: str) -> AsyncIterator[TokenRecord]:
    """Yield a `TokenRecord` for reading and changing the access tokens of the cluster at ``url``.

    The credentials in ``url`` or in the environment must be those of an administrator.
    """
    target = parse_url(url)
    transport = StreamTransport(
        connect_timeout=target.connect_timeout, credentials=target.credentials
    )
    submit = partial(_submit, transport, target.seeds, {})
    try:
        yield TokenRecord(SystemSlot(submit, lambda: int(monotonic() * 1_000), random.Random()))
    finally:
        await transport.close()


async def _submit(
    transport: StreamTransport, seeds: list[str], reasons: dict[str, str], request: Request
) -> Response:
    """Send a request to the first node in ``seeds`` that can be reached.

    ``reasons`` maps the address of each unreachable node to its error, and is updated in place.
    Pass the same dict on every retry: a retry close to the deadline may only time out, and the
    earlier error is more useful.
    """
    for seed in seeds:
        deadline = monotonic() + request.timeout_ms / 1_000
        (reply,) = await transport.exchange([Send(seed, request)], deadline)
        if not isinstance(reply, NotSent):
            reasons.pop(seed, None)
            if isinstance(reply, Broken | TimedOut):  # a change may have been made
                return Response(request.id, [Failed(Code.UNKNOWN, reply.detail)], leads={})
            assert isinstance(reply, Response), "the answer to this request"
            return reply
        if reply.is_denied:
            raise AuthError(reply.detail, reason="credentials")
        if not reply.silent or seed not in reasons:
            reasons[seed] = reply.detail
    return Response(request.id, [Failed(Code.UNAVAILABLE, "; ".join(reasons.values()))], leads={})
