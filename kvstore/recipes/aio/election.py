"""One leader among many candidates."""

from collections.abc import Callable
from typing import Any

from kvstore.client import AsyncClient
from kvstore.common.names import Name, name_text
from kvstore.common.recipe_keys import ELECTION
from kvstore.recipes.aio.lease import AsyncLease


class AsyncElection(AsyncLease):
    """One candidate in a leader election. The leader holds a lease whose value identifies it.

    Create one with `kvstore.recipes.election`, which describes the guarantees.
    """

    def __init__(
        self,
        client: AsyncClient,
        name: Name,
        candidate: Any,
        *,
        ttl: float = 10.0,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(client, ELECTION + name_text(name), candidate, ttl=ttl, on_lost=on_lost)

    async def leader(self) -> Any:
        """Return the value that identifies the current leader, or None if there is no leader.

        This is the ``candidate`` argument that the leader passed to `kvstore.recipes.election`.
        """
        return await self._client.get(self.key)
