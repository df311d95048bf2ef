"""What the replicas of a service have found out about revisions: which run, and which do not.

::

    model-trial:{NAME}:REVISION            True if it has run; or, for a day, why it has failed
    model-trial:{NAME}:REVISION:refused    why it has failed, until it is promoted again

That a revision has run somewhere counts more than a failure. A revision with the alias `CANARY` is
tried on a share of the conversations (`canary_key`).
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from kvstore.errors import AuthError, PartialFailure, VersionConflict

if TYPE_CHECKING:
    from collections.abc import Collection

    from kvstore.client import AsyncClient

CANARY: Final = "canary"

FAILED_S: Final = 86_400.0
"""So long no replica gives up a good engine to try a revision that has failed."""


class AsyncTrials:
    """The trials of the revisions of a model.

    Args:
        client: A client of the cluster.
        name: The name of the model.
    """

    def __init__(self, client: AsyncClient, name: str) -> None:
        self._client = client
        self._name = name

    async def result(self, number: int) -> object:
        """Return True if a revision has run, or why it has failed lately; else None."""
        return await self._client.get(self._keys(number)[0])

    async def accept(self, number: int) -> None:
        """Note that a revision has run."""
        await self._client.put(self._keys(number)[0], True)

    async def refuse(self, number: int, reason: str) -> None:
        """Note why a revision has failed."""
        recent, lasting = self._keys(number)
        with suppress(VersionConflict):
            await self._client.put(recent, reason, ttl=FAILED_S, if_absent=True)
        await self._client.put(lasting, reason)

    async def refusals(self, numbers: Collection[int]) -> dict[int, str]:
        """Return why those of these revisions have failed that have never run.

        A caller that may not read the trials gets none.
        """
        keys = {number: self._keys(number) for number in numbers}
        try:
            found = await self._client.get_many([key for pair in keys.values() for key in pair])
        except PartialFailure as failure:
            for error in failure.errors.values():
                if not isinstance(error, AuthError):
                    raise error from None
            return {}
        results = {number: found.get(one) or found.get(two) for number, (one, two) in keys.items()}
        return {number: result for number, result in results.items() if isinstance(result, str)}

    async def forget_refusal(self, number: int) -> None:
        """Let replicas try a revision again."""
        for key in self._keys(number):
            with suppress(VersionConflict):
                entry = await self._client.get_entry(key)
                if entry is not None and isinstance(entry.value, str):
                    await self._client.delete(key, if_version=entry.version)

    def _keys(self, number: int) -> tuple[str, str]:
        key = trial_key(self._name, number)
        return key, f"{key}:refused"


def trial_key(name: str, number: int) -> str:
    """Return the key that says whether a revision runs."""
    return f"model-trial:{{{name}}}:{number}"


def canary_key(name: str) -> str:
    """Return the key of the share that the canary gets, among the records that gateways follow."""
    return f"model-service:{{all}}:canary:{name}"
