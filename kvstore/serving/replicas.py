"""The replicas as a gateway knows them, and the choice among them.

A conversation goes to the replica that has answered it before, because that one has its beginning
in the cache: consistent hashing with bounded loads (`kvstore.hash_ring`). All gateways choose alike
without asking each other. Each counts its own requests alone, which is enough: if no gateway
overloads a replica, all of them together do not.
"""

from __future__ import annotations

import time
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final

from kvstore.hash_ring import HashRing
from kvstore.serving.records import PREFIX, ReplicaRecord, canary_key, read

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

CANARY: Final = "canary"

CALLS_FREE: Final = 4
"""So many requests at once are never too many for a replica: engines compute them together."""

_REST_S, _REST_S_MAX = 0.5, 300.0
"""How long a replica that failed gets nothing, if there are others: longer after each failure."""


class KnownReplica:
    """A replica, and what this gateway has learned about it.

    Attributes:
        calls: The requests of this gateway that it is answering.
        seen_at: When it last gave a sign of life, on the monotonic clock.
    """

    def __init__(self, name: str, record: ReplicaRecord) -> None:
        self.name = name
        self.record = record
        self.calls = 0
        self.seen_at = 0.0
        self._failures = 0
        self._rests_until = 0.0

    @property
    def rests(self) -> bool:
        """Whether it has failed just now."""
        return time.monotonic() < self._rests_until

    def note_failure(self) -> None:
        """Give it nothing for a while."""
        pause_s = min(_REST_S * 2.0 ** min(self._failures, 10), _REST_S_MAX)
        self._rests_until = time.monotonic() + pause_s
        self._failures += 1

    def note_success(self) -> None:
        """Trust it again."""
        self._failures, self._rests_until = 0, 0.0


class Replicas:
    """All replicas of all models, kept up to date by a live copy of the store."""

    def __init__(self) -> None:
        self._by_model: dict[str, dict[str, KnownReplica]] = {}
        self._shares: dict[str, Any] = {}

    def update(self, key: str, value: Any) -> None:
        """Take a changed record; None for one that is gone."""
        kind, _, rest = key.removeprefix(PREFIX).partition(":")
        model, _, name = rest.partition(":")
        if kind == "canary":
            self._shares[canary_key(model)] = value
        if kind != "replica":
            return
        record = read(ReplicaRecord, value)
        known = self._by_model.setdefault(model, {})
        if record is None or not record.revision:
            known.pop(name, None)
        elif name in known and known[name].record.secret == record.secret:
            known[name].record = record
        else:  # it is new, or was started again
            known[name] = KnownReplica(name, record)

    def models(self) -> list[str]:
        """List the models that some replica has served since this gateway began."""
        return sorted(self._by_model)

    def choose(
        self, model: str, conversation: str, but: Collection[KnownReplica] = ()
    ) -> KnownReplica | None:
        """Return the replica for a request; None if there is none.

        Args:
            model: The name of the model.
            conversation: What the requests of a conversation have in common.
            but: Replicas that were asked already.
        """
        known = self._group(model, conversation)
        left = {name: replica for name, replica in known.items() if replica not in but}
        if not left:
            return None
        loads = {name: replica.calls for name, replica in left.items() if not replica.rests}
        ring = HashRing(loads or left)
        return left[ring.node(conversation, loads, free=CALLS_FREE)]

    def _group(self, model: str, conversation: str) -> Mapping[str, KnownReplica]:
        """Return the replicas for a conversation: those of the canary, or all others."""
        known = self._by_model.get(model, {})
        share = self._shares.get(canary_key(model)) or 0.0
        has_canary = share > 0 and _fraction(conversation) < share
        alias = CANARY if has_canary else ""
        group = {name: replica for name, replica in known.items() if replica.record.alias == alias}
        if has_canary and not group:
            return {name: replica for name, replica in known.items() if not replica.record.alias}
        return group


def _fraction(conversation: str) -> float:
    """Return a number from 0 to 1 that is always the same for a conversation."""
    digest = blake2b(conversation.encode("utf-8", "surrogatepass"), digest_size=8, person=b"canary")
    return int.from_bytes(digest.digest(), "big") / 2**64
