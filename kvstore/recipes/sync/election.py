# Generated from kvstore/recipes/aio/election.py by scripts/generate_sync_client.py.
"""One leader among many candidates."""

from collections.abc import Callable
from typing import Any

from kvstore.client import Client
from kvstore.common.names import Name, name_text
from kvstore.common.recipe_keys import ELECTION
from kvstore.recipes.sync.lease import Lease


class Election(Lease):
    """One candidate in a leader election. The leader holds a lease whose value identifies it.

    Create one with `kvstore.recipes.election`, which describes the guarantees.
    """

    def __init__(
        self,
        client: Client,
        name: Name,
        candidate: Any,
        *,
        ttl: float = 10.0,
        on_lost: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(client, ELECTION + name_text(name), candidate, ttl=ttl, on_lost=on_lost)

    def leader(self) -> Any:
        """Return the value that identifies the current leader, or None if there is no leader.

        This is the ``candidate`` argument that the leader passed to `kvstore.recipes.election`.
        """
        return self._client.get(self.key)
