"""A gateway's view of the replicas, and the routing of requests to them.

A conversation goes to the replica that answered it before, which has its prefix in the cache. This
is consistent hashing with bounded loads (`kvstore.hash_ring`). All gateways make the same choice
without communicating (`conversations`). Each gateway counts only its own requests as load. That is
enough: if no single gateway overloads a replica, all gateways together do not either.

A replica that has failed is *ejected*: out of rotation for a while, unless no other one is left.
"""

import time
from collections.abc import Callable, Collection
from hashlib import blake2b
from typing import Any, Final

from kvstore.common.backoff import backoff_s
from kvstore.common.log import get_logger
from kvstore.hash_ring import HashRing
from kvstore.models.aio.trials import CANARY
from kvstore.serving.gateway.conversations import BATCHED_CALLS_MAX, Conversation, Conversations
from kvstore.serving.records import EXTERNAL, PREFIX, ReplicaRecord, read

log = get_logger(__name__)

_STAYS_LISTED_S: Final = 600.0
"""Seconds that a model with external engines stays listed after its last replica has ended."""

_EJECTION_S_FIRST: Final = 0.5
_EJECTION_S_MAX: Final = 300.0
"""Initial and maximum seconds that a failed replica is out of rotation.

The time doubles with each consecutive failure.
"""

_INTERRUPTIONS_MAX: Final = 3
"""A replica counts as failed after this many consecutive interrupted streams."""


class KnownReplica:
    """A model replica, with its load and health as this gateway sees them.

    Attributes:
        calls: Number of open requests from this gateway.
        seen_at: When it last passed a health check, on the monotonic clock.
        answered_at: When its inference engine last sent output for any request, on the same clock.
    """

    def __init__(self, name: str, record: ReplicaRecord) -> None:
        self.name = name
        self.record = record
        self.calls = 0
        self.seen_at = 0.0
        self.answered_at = 0.0
        self._failures = 0
        self._interruptions = 0
        self._ejected_until = 0.0

    @property
    def is_ejected(self) -> bool:
        """Whether the replica is out of rotation after a failure."""
        return time.monotonic() < self._ejected_until

    def note_failure(self) -> None:
        """Record a failed request, and take the replica out of rotation for a backoff period.

        Further failures during that period are ignored, so concurrent failures count only once.
        """
        if self.is_ejected:
            return
        pause_s = backoff_s(self._failures, _EJECTION_S_FIRST, _EJECTION_S_MAX)
        self._ejected_until = time.monotonic() + pause_s
        self._failures += 1

    def note_interruption(self) -> None:
        """Record that a streamed response from this replica was interrupted.

        A bad request can cause this too. So the replica is taken out of rotation only after
        `_INTERRUPTIONS_MAX` interruptions in a row.
        """
        self._interruptions += 1
        if self._interruptions >= _INTERRUPTIONS_MAX:
            self.note_failure()

    def note_success(self) -> None:
        """Put the replica back into rotation, and forget its failures."""
        self._failures = 0
        self._interruptions = 0
        self._ejected_until = 0.0


class Replicas:
    """The gateway's routing table: all replicas of all models, kept in sync with the store.

    Args:
        require_tls: Whether replicas without TLS get no requests.
        require_remote_tls: The same, except for replicas on loopback.
    """

    def __init__(self, *, require_tls: bool = False, require_remote_tls: bool = False) -> None:
        self._require_tls = require_tls
        self._require_remote_tls = require_remote_tls
        self._by_model: dict[str, dict[str, KnownReplica]] = {}
        self._canary_shares: dict[str, Any] = {}
        self._listed_until: dict[str, float] = {}
        """Until when each model stays listed after a replica with an external engine has ended."""
        self._names: dict[str, set[str]] = {}
        """The additional names of each model. They are kept while its replicas are down."""
        self._owners: dict[str, list[str]] = {}
        """The models whose replicas offer an additional name, by that name."""
        self._conversations = Conversations()

    def update(self, key: str, value: Any) -> None:
        """Update the routing table after a key has changed in the store; None means deleted."""
        kind, _, rest = key.removeprefix(PREFIX).partition(":")
        model, _, name = rest.partition(":")
        if kind == "canary":
            self._canary_shares[model] = value
        if kind != "replica":
            return
        record = read(ReplicaRecord, value)
        known = self._by_model.setdefault(model, {})
        if record is None or (record.wanted == 0 and not record.revision):
            gone = known.pop(name, None)
            if gone is not None and gone.record.wanted == EXTERNAL:
                self._listed_until[model] = time.monotonic() + _STAYS_LISTED_S
        elif name in known and known[name].record.secret == record.secret:
            if not known[name].record.revision:  # it has a new engine
                known[name].note_success()
            known[name].record = record
        else:  # it is new, or was started again
            known[name] = KnownReplica(name, record)
            if self._lacks_tls(record):
                advice = "start the replica with --certs"
                log.warning("a replica without TLS gets no requests", replica=name, advice=advice)
        self._update_names(model)

    def _update_names(self, model: str) -> None:
        records = [replica.record for replica in self._by_model[model].values()]
        names = {name for record in records if not record.alias for name in record.names}
        before = self._names.get(model, set())
        if names != before and any(record.revision for record in records):
            self._names[model] = names
            for name in names - before:
                self._owners.setdefault(name, []).append(model)
            for name in before - names:
                self._owners[name].remove(model)
                if not self._owners[name]:
                    del self._owners[name]

    def models(self) -> list[str]:
        """List the models that some replica serves, or is about to."""
        return sorted(filter(self.exists, self._by_model))

    def exists(self, model: str) -> bool:
        """Return whether some replica serves a model, or is about to."""
        return bool(self._by_model.get(model)) or time.monotonic() < self._listed_until.get(
            model, 0
        )

    def names(self, model: str) -> list[str]:
        """List the additional names that requests may use for a model, such as LoRA adapters."""
        return sorted(name for name in self._names.get(model, ()) if self.model_of(name) == model)

    def model_of(self, name: str) -> str:
        """Resolve the model name in a request to the model whose replicas should answer.

        A model can have additional names, such as those of its LoRA adapters. If ``name`` is an
        additional name of exactly one model, and is not itself a served model, return that model.
        Otherwise return ``name`` unchanged.
        """
        owners = self._owners.get(name, [])
        if len(owners) > 1:
            owners = list(filter(self.exists, owners))
        return owners[0] if len(owners) == 1 and not self.exists(name) else name

    def named(self, model: str, replica: str, *, name: str = "") -> KnownReplica | None:
        """Look up one replica of a model; return None if it is unknown or cannot take requests.

        Args:
            model: The name of the model.
            replica: The name of the replica.
            name: An optional filter: the name of a model or LoRA adapter that a client has asked
                for. If the replica does not serve it, the result is None.
        """
        known = self._by_model.get(model, {}).get(replica)
        return known if known is not None and self._takes_requests(known.record, name) else None

    def _takes_requests(self, record: ReplicaRecord, name: str) -> bool:
        has_name = name in ("", record.model) or name in record.names
        return bool(record.revision) and has_name and not self._lacks_tls(record)

    def _lacks_tls(self, record: ReplicaRecord) -> bool:
        """Return whether a replica needs TLS to get requests from this gateway, and has none."""
        if record.has_tls:
            return False
        return self._require_tls or (self._require_remote_tls and not record.is_on_loopback)

    def any_lacks_tls(self, model: str) -> bool:
        """Return whether a replica of a model gets no requests because it has no TLS."""
        return any(self._lacks_tls(each.record) for each in self._by_model.get(model, {}).values())

    def choose(
        self,
        model: str,
        conversation: Conversation,
        but: Collection[KnownReplica] = (),
        *,
        name: str = "",
        where: Callable[[ReplicaRecord], bool] | None = None,
        avoid_canary: bool = False,
    ) -> KnownReplica | None:
        """Choose the model replica that should handle a request; None if there is none.

        Args:
            model: The name of the model.
            conversation: The conversation that the request belongs to.
            but: Replicas to exclude, because they were tried already.
            name: The model name in the request. It can differ from ``model``, for example if it
                names a LoRA adapter.
            where: If given, only replicas for which this returns True are considered.
            avoid_canary: Choose a replica with the canary revision only if no replica serves the
                current revision.
        """
        eligible = [
            replica
            for replica in self._by_model.get(model, {}).values()
            if self._takes_requests(replica.record, name)
            and (where is None or where(replica.record))
        ]
        current = [replica for replica in eligible if not replica.record.alias]
        canaries = [replica for replica in eligible if replica.record.alias == CANARY]
        keys = self._conversations.keys(conversation, lambda key: _calls(current, key))
        share = self._canary_shares.get(model) or 0.0
        group = current
        if canaries and share > 0 and _fraction(keys.revision) < share:
            has_canary = any(not (replica.is_ejected or replica in but) for replica in canaries)
            if (has_canary and not avoid_canary) or not current:
                group = canaries
        left = {replica.name: replica for replica in group if replica not in but}
        if len(left) <= 1:
            return next(iter(left.values()), None)
        loads = {replica.name: replica.calls for replica in left.values() if not replica.is_ejected}
        return left[HashRing(loads or left).node(keys.replica, loads, free=BATCHED_CALLS_MAX)]


def _calls(replicas: list[KnownReplica], key: str) -> int:
    """Return the number of open requests at the replica that ``key`` hashes to.

    ``key`` identifies the long document at the start of a prompt. Requests about the same document
    normally go to the same one of ``replicas``, chosen by consistent hashing. The caller uses the
    result to see whether that replica is too busy for another request.
    """
    calls = {replica.name: replica.calls for replica in replicas}
    loads = set(calls.values())
    if len(loads) <= 1:  # no need to hash
        return max(loads, default=0)
    return calls[HashRing(calls).node(key)]


def _fraction(conversation: str) -> float:
    """Hash a conversation's id to a number from 0 to 1.

    The number decides whether the conversation is in the share of traffic for the canary revision.
    """
    digest = blake2b(conversation.encode("utf-8", "surrogatepass"), digest_size=8, person=b"canary")
    return int.from_bytes(digest.digest(), "big") / 2**64
