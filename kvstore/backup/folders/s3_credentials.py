"""Lets a caller put a deadline on fetching credentials.

botocore has none for a ``credential_process``, and all requests wait for a running refresh. It
fetches credentials in two places: when it makes a client, and before it signs a request.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from aiobotocore.session import AioSession

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    Fetch = Callable[[], Awaitable[Any]]


class GuardedSession(AioSession):  # type: ignore[misc]
    """Passes each function that may fetch credentials to ``guard``, which must call it."""

    def __init__(self, guard: Callable[[Fetch], Awaitable[Any]], **options: Any) -> None:
        super().__init__(**options)
        self._guard = guard
        self._guarded: Any = None

    async def get_credentials(self) -> Any:
        """Return the credentials, whose refreshes are guarded too; None if there are none."""
        found = await self._guard(super().get_credentials)
        if found is not self._guarded:
            found.get_frozen_credentials = partial(self._guard, found.get_frozen_credentials)
            self._guarded = found
        return found
