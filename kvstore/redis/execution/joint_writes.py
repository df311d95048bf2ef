"""Joint writes: pipelined writes of a spread database, as one atomic batch across slots.

The batch is a two-phase commit, so no later write is visible or durable without an earlier one. Its
keys are locked until its coordinating slot has decided, also during an outage of that slot.

To the partitions, a joint write is like that of another gateway: it has the same conditions and
notifications. It is tried once. If it writes nothing, the commands run one after the other.

Batches with a common key wait for each other's locks, or abort each other, whereas a partition
commits all waiting commands together. So the partitions get the commands on keys for which this
gateway's clients compete. They also get all commands of a batch that reads, writes or frees pages.
"""

from __future__ import annotations

from collections import defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.cluster.operations import ABSENT, Check
from kvstore.common.redis_keys import DEMAND
from kvstore.errors import KVError, OutcomeUnknown
from kvstore.redis.execution.joint_reads import SHORTCUT_S_MAX, head_keys, tags_of
from kvstore.redis.storage import absences, notifications
from kvstore.redis.storage.cache import batch_of, dropped_collections, head_of, version_of
from kvstore.redis.storage.missing import Missing
from kvstore.redis.storage.transaction import CacheView, Transaction

if TYPE_CHECKING:
    from kvstore.redis.execution.database import Database
    from kvstore.redis.execution.joint_reads import Commands
    from kvstore.redis.storage.store import Store, Write

_NO_GATEWAY: Final = b""
"""The origin of the notifications, so that they also wake the blocked commands of this gateway."""


async def write_in_order(database: Database, run: Commands, names: list[bytes]) -> list[Any] | None:
    """Run commands atomically. Return their replies; None if they must run separately.

    Raises:
        OutcomeUnknown: all commands may have taken effect.
        Unavailable: the gateway does not know the nodes' time.
    """
    with database.writing_jointly({*names}):
        return await _write(database.store, run, tags_of(database, names))


async def _write(store: Store, run: Commands, tags: dict[bytes, bytes]) -> list[Any] | None:
    await store.clock.refresh(next(iter(tags.values())))
    try:
        heads = await store.read_across_slots(head_keys(tags), SHORTCUT_S_MAX)
        cache = CacheView(dict(zip(tags, map(head_of, heads), strict=True)), {})
        cache.fresh.update(tags)
        tx = Transaction(cache, store.clock.now_ms())
        tx.is_time_known = store.clock.is_known
        with suppress(Missing):
            answers = tx.execute(run)
            if tx.pages or tx.owners or dropped_collections(tx, cache.heads):
                return None
            writes = await _batch_of(store, tx, tags)
            if not writes or await store.commit_across_slots(writes, SHORTCUT_S_MAX):
                return answers
    except OutcomeUnknown:
        raise
    except KVError:
        pass
    return None


async def _batch_of(store: Store, tx: Transaction, tags: dict[bytes, bytes]) -> list[Write]:
    """Return the writes and conditions of all partitions: at most four for each key."""
    names_by_tag = defaultdict(list)
    for name in tx.read_set | tx.heads.keys():
        names_by_tag[tags[name]].append(name)
    writes: list[Write] = []
    for tag, names in names_by_tag.items():
        part = Transaction(tx.cache, tx.now_ms)
        part.heads = {name: tx.heads[name] for name in names if name in tx.heads}
        part.filled = {name: None for name in names if name in tx.filled}
        versions = {name: version_of(tx.cache.heads[name]) for name in names if name in tx.read_set}
        writes += batch_of(part, versions, tag)
        writes += await notifications.prepare(store, tag, _NO_GATEWAY, part, is_main=False)
        writes += absences.writes_of(part, versions, tag)
        writes.append(Check(tag + DEMAND, ABSENT))
    return writes
