"""Lets a caller put a deadline on fetching credentials.

botocore has none for a ``credential_process``, and all requests wait for a running refresh. It
fetches credentials in two places: when it makes a client, and before it signs a request.

aiobotocore leaves that process running when the wait is cancelled. So its providers get another
function for starting the process, for which the session has no public option.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import psutil
from aiobotocore.credentials import AioProcessProvider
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
        self._has_adapted_providers = False

    async def get_credentials(self) -> Any:
        """Return the credentials, whose refreshes are guarded too; None if there are none."""
        if not self._has_adapted_providers:  # not earlier: providers depend on the client's region
            _adapt(self.get_component("credential_provider").providers)
            self._has_adapted_providers = True
        found = await self._guard(super().get_credentials)
        if found is not self._guarded:
            found.get_frozen_credentials = partial(self._guard, found.get_frozen_credentials)
            self._guarded = found
        return found


def _adapt(providers: list[Any]) -> list[Any]:
    """Make these providers use `_start_process`, also for the source profile of a role."""
    for provider in providers:
        if isinstance(provider, AioProcessProvider):
            provider._popen = _start_process
        elif builder := getattr(provider, "_profile_provider_builder", None):
            builder.providers = partial(_build_adapted, builder.providers)
    return providers


def _build_adapted(build: Callable[..., list[Any]], *arguments: Any, **options: Any) -> list[Any]:
    return _adapt(build(*arguments, **options))


async def _start_process(*command: str, **options: Any) -> Any:
    """Start a process that is killed if the wait for its output is cancelled."""
    process: Any = await asyncio.create_subprocess_exec(*command, **options)
    communicate = process.communicate

    async def communicate_or_kill() -> Any:
        try:
            return await communicate()
        finally:
            if process.returncode is None:
                _kill_with_descendants(process.pid)

    process.communicate = communicate_or_kill
    return process


def _kill_with_descendants(pid: int) -> None:
    # A process group would be simpler, but its processes could not ask for a code at the terminal.
    with suppress(psutil.Error):
        parent = psutil.Process(pid)
        for process in [parent, *parent.children(recursive=True)]:
            with suppress(psutil.Error):
                process.kill()
