"""Limits the large responses of listings and batches that are built at the same time.

The size of a response is unknown until its values have been read. So every request reads at once.
If its values are large and `ENCODING_MAX` such responses are being built, it drops the values,
waits, and reads them again with a new timeout. A small response never waits.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.http.context import offload

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from kvstore.http.context import Call

SMALL_BYTES_MAX: Final = 262_144


class Unencoded(NamedTuple):
    """The size of the values that a request has read, and a function that returns the body."""

    size_bytes: int
    encode: Callable[[], bytes]


async def read_and_encode(call: Call, read: Callable[[], Awaitable[Unencoded]]) -> bytes:
    """Return the body of a response. `read` may be called twice, so it must not write."""
    permits = call.context.encoding_permits
    found = await read()
    if found.size_bytes <= SMALL_BYTES_MAX:
        return await offload(*found)
    if not permits.locked():
        async with permits:
            return await offload(*found)
    del found
    async with permits:
        return await offload(*await read())
