"""Read the progress of a rollout, for commands that show it or wait for it."""

import time
from typing import TYPE_CHECKING, Final

from kvstore.errors import SetupError
from kvstore.models import Registry
from kvstore.models.aio.records import index_key
from kvstore.models.aio.trials import CANARY
from kvstore.serving.records import EXTERNAL, ReplicaRecord, read, replica_key

if TYPE_CHECKING:
    from kvstore import Client

ABSENT_S: Final = 10.0
"""Seconds to wait if a model has no replicas: they may be starting, or reconnecting."""

_POLL_S: Final = 0.25


class RolloutFailed(SetupError):
    """A rollout has failed: the replicas have not switched to the promoted revision."""


def replicas_of(db: Client, model: str) -> dict[str, ReplicaRecord]:
    """Return the replicas of a model by their names."""
    prefix = replica_key(model, "")
    return {
        str(key).removeprefix(prefix): record
        for key, value in db.scan(prefix)
        if (record := read(ReplicaRecord, value))
    }


def wait_until_served(db: Client, model: str, number: int, alias: str, timeout_s: float) -> int:
    """Wait until a model's replicas serve revision ``number``; return the number of replicas.

    Only the replicas that are set to serve ``alias`` count.

    Args:
        db: A client of the cluster.
        model: The name of the model.
        number: The revision that was just promoted.
        alias: The alias that the revision was promoted to, such as "canary"; empty if it was
            promoted to be the model's current revision.
        timeout_s: The longest time to wait, in seconds.

    Raises:
        RolloutFailed: the revision failed on a replica, there are no replicas, or time is up.
    """
    registry = Registry(db)
    begun = time.monotonic()
    # Failures from before the promotion do not count. The secret identifies a replica's process.
    failures_before: dict[str, int] = {}
    seen_at = begun
    while True:
        entry = db.get_entry(index_key(model))
        version = entry.version if entry else ""
        replicas = {
            name: record
            for name, record in replicas_of(db, model).items()
            if record.alias == alias and record.wanted != EXTERNAL
        }
        behind = {
            name: record
            for name, record in replicas.items()
            if not _keeps_serving(record, number, version)
        }
        if replicas and not behind:
            return len(replicas)
        why = _obstacle(registry, model, number, alias)
        for name, record in behind.items():
            is_new = record.failures > failures_before.setdefault(record.secret, record.failures)
            if is_new and record.wanted == number and record.has_failed:
                why = why or f"{record.reason}, on {name}"
        now = time.monotonic()
        is_late = now - begun > timeout_s
        if replicas:
            seen_at = now
        elif is_late or now - seen_at > ABSENT_S:
            why = why or "no replica follows it: start `kvstore models serve`"
        if is_late:
            states = (f"{name}: {each.reason or 'not yet'}" for name, each in behind.items())
            why = why or f"{timeout_s:g} s have passed ({'; '.join(states)})"
        if why:
            raise RolloutFailed(f"revision {number} of {model} is not served: {why}")
        time.sleep(_POLL_S)


def _keeps_serving(record: ReplicaRecord, number: int, index_version: str) -> bool:
    """Return whether a replica serves model revision ``number`` and is not about to switch away.

    ``index_version`` is the latest version of the model's registry entry.
    """
    # A replica that has not seen `index_version` could still switch to a revision that was promoted
    # earlier.
    is_up_to_date = record.wanted == number and record.index_version == index_version
    return record.revision == number and (is_up_to_date or record.wanted is None)


def _obstacle(registry: Registry, model: str, number: int, alias: str) -> str:
    """Return the reason why waiting for replicas to serve revision ``number`` is pointless.

    For example, another revision has been promoted since. Return "" if there is no such reason.
    """
    marked = registry.current(model, alias or None)
    if marked is None or marked.number != number:
        return f"it is not {alias or 'current'} any more"
    if alias == CANARY and marked == registry.current(model):
        return "it is current, and so it cannot be a canary"
    return registry.refusals(model).get(number, "")
