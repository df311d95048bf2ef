"""Deletes the keys that have expired while an embedded store was closed, for `kvstore compact`."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from typing import TYPE_CHECKING, Final

from kvstore.embedded.lifecycle import NAME, START_TIMEOUT_S, EmbeddedNode
from kvstore.node.recovery import stored_topology
from kvstore.storage.opening import read_store

if TYPE_CHECKING:
    from pathlib import Path

_POLL_S: Final = 0.01


def delete_expired_keys(path: Path) -> None:
    """Run the store in a directory until it has deleted the keys that are expired now.

    Do nothing in the directory of a cluster's node, where only a slot's primary may delete.

    Raises:
        SetupError: the directory has no store, or is in use.
    """
    with read_store(path) as engine:
        topology = stored_topology(engine)
    if topology is None or [node.name for node in topology.nodes] != [NAME]:
        return
    now_ms = int(1_000 * time.time())
    with closing(_ExpiringStore(path, "disk")) as store:
        while store.thread.call(lambda: store.expire(now_ms), START_TIMEOUT_S):
            store.check()


class _ExpiringStore(EmbeddedNode):
    """An embedded store without clients."""

    async def expire(self, until_ms: int) -> bool:
        """Let the node work for a moment; return whether keys up to this time may remain."""
        await asyncio.sleep(_POLL_S)
        return any(at_ms <= until_ms for at_ms in self.node.table.reads.ctx.expiries.values())
