"""Prepares a closed store for `kvstore compact`: deletes expired keys, and erases deleted ones.

Both are writes, which only a slot's primary may make. So the store runs for a moment, without
ports. The directory of one node among several cannot run alone, and stays as it is.
"""

import asyncio
import time
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from kvstore.cluster.replication.key_log import decode_entry
from kvstore.cluster.scheduling.erasure import is_old_delete
from kvstore.cluster.topology.document import Topology
from kvstore.common.tasks import start_awaited
from kvstore.embedded.lifecycle import NAME, START_TIMEOUT_S, EmbeddedNode
from kvstore.node.recovery import stored_key_log_age_ms, stored_topology
from kvstore.storage.engine import Engine, EngineCorruption, Table
from kvstore.storage.keyspace import log_prefix
from kvstore.storage.opening import read_store

_POLL_S: Final = 0.01

_NEEDS_THE_CLUSTER: Final = (
    "a node cannot erase them without the other nodes; start it, and run `kvstore compact`"
)


def prepare_compaction(path: Path) -> str:
    """Delete the expired keys of an embedded store, and erase the old deletes of any store.

    Returns:
        Why deleted keys remain, or "".

    Raises:
        SetupError: the directory has no store, or is in use.
    """
    now_ms = int(1_000 * time.time())
    with read_store(path) as engine:
        topology = stored_topology(engine)
        if topology is None:
            return ""
        is_embedded = [node.name for node in topology.nodes] == [NAME]
        if not is_embedded and not _has_old_deletes(engine, topology, now_ms):
            return ""
    if len(topology.nodes) > 1:
        return _NEEDS_THE_CLUSTER
    with closing(_StoreWithoutClients(path, "disk")) as store:
        while store.thread.call(lambda: store.expire(now_ms), START_TIMEOUT_S):
            store.check()
        while (error := store.thread.call(store.erase, START_TIMEOUT_S)) is None:
            store.check()
        return error


def _has_old_deletes(engine: Engine, topology: Topology, now_ms: int) -> bool:
    age_ms = stored_key_log_age_ms(engine)
    end = log_prefix(topology.system_slot, 0)
    # The compaction meets a bad block too, and says what to do.
    with suppress(EngineCorruption), closing(engine.cursor(Table.LOG, end=end)) as cursor:
        while (row := cursor.read()) is not None:
            if is_old_delete(decode_entry(row[1]), now_ms, age_ms):
                return True
    return False


class _StoreWithoutClients(EmbeddedNode):
    """An embedded store that works in short calls, between which the caller checks for failures."""

    _erasure: asyncio.Task[str] | None = None

    async def expire(self, until_ms: int) -> bool:
        """Let the node work for a moment; return whether keys up to this time may remain."""
        await asyncio.sleep(_POLL_S)
        return any(at_ms <= until_ms for at_ms in self.node.table.reads.ctx.expiries.values())

    async def erase(self) -> str | None:
        """Let the node erase for a moment; return None, or the result of `Compactions.erase`."""
        if self._erasure is None:
            self.node.table.key_logs.erasure.has_clients = False
            self._erasure = start_awaited(self.node.compactions.erase())
        done, _ = await asyncio.wait([self._erasure], timeout=_POLL_S)
        return self._erasure.result() if done else None
