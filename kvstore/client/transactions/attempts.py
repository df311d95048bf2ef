"""Optimistic transactions: run a function, and commit its writes if its reads still hold.

An `Attempt` is one run of the function. It remembers each record that was read, and keeps the
writes to itself. The commit is one atomic batch in which every key that was read, present or
absent, is a condition. So transactions are serializable, and a commit happens once like any write.

The function never sees an inconsistent state, not even in an attempt that is going to fail. Before
a read returns, there is known to be one point in time, during the attempt, at which all its reads
were true. So an attempt that writes nothing, or raises, needs no commit. There are three ways to
know, from cheap to expensive:

1. Each new record is no newer than one that was read before in the same slot. Versions grow within
   a slot, so the record was there already at the point in time that is known.
2. The keys are read again, and have the same versions. No version returns, so they had them all
   the time in between. A single new key needs no second read: it marks the point in time.
3. An absent key may have come and gone between two reads. Then a batch of conditions decides,
   which names the new keys too: it marks the point in time.

Across slots, a paused read of all keys replaces 2 and 3 where these could fail again and again.
"""

from __future__ import annotations

import threading
from math import inf
from typing import TYPE_CHECKING, Any, Final, Protocol, TypeVar

from msgspec.structs import replace

from kvstore.client import batches, flows
from kvstore.client.core import Unsettled
from kvstore.client.exchange import Pause
from kvstore.client.large_values.downloads import fetch
from kvstore.client.outcomes import Key, LargeValue, refuse, shown, value_of
from kvstore.client.ranges import through_tag
from kvstore.client.transactions.reading import (
    Records,
    read_paused,
    read_records,
    still_hold,
    transaction_on,
    version_of,
    versions_of,
)
from kvstore.cluster.limits import ATOMIC_WRITES_MAX, TRANSACTION_KEYS_MAX
from kvstore.cluster.operations import (
    ABSENT,
    KEEP_TTL_MS,
    Check,
    Conflict,
    Delete,
    Done,
    Put,
)
from kvstore.cluster.placement.slots import slots_of
from kvstore.errors import (
    BadRequest,
    ValueReplaced,
    ValueTooLarge,
    VersionConflict,
)
from kvstore.values import check_key, unpack_value

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvstore.client.core import ClientCore
    from kvstore.client.exchange import Flow
    from kvstore.client.typed import Converter

T = TypeVar("T")

_KEY_MARK: Final = "-tx-"
"""In the id of a commit, a key in hex follows this: only its slot knows the outcome."""

_CHECKED_MARK: Final = "checked-"
"""Prefix of that key in the id if the commit only checks the key and does not write it."""

_READ_WAIT_S: Final = 0.001

_CHECKED_SLOTS_MAX: Final = 32
"""A batch of conditions locks contended slots one at a time (rule 24 of `protocol.md`). Over
more slots than this it could use up the timeout, so a paused read validates instead."""


class Guard(Protocol):
    """A commit condition on the version of a key, such as the key of a held lock.

    The expected version is determined just before the commit, because each renewal of the lock
    changes it.
    """

    def expected_version(self) -> bytes:
        """Return the version that the guarded key must have for the transaction to commit.

        The guarded key is typically the key of a lock that the caller holds.

        Raises:
            KVError: the lock is no longer held.
        """

    def note_mismatch(self, expected: bytes) -> None:
        """Handle a commit that failed because a lock's key did not have the `expected` version.

        Either the lock is lost, or it was renewed, which also changes the version. If a renewal by
        this process could be the cause, return normally; the transaction is then retried.

        Raises:
            KVError: the lock is lost.
        """


class Attempt:
    """The reads and writes of one run of a transaction's function."""

    def __init__(self, core: ClientCore, deadline: float, *, allows_joining: bool = True) -> None:
        self.reads: Records = {}
        self.writes: dict[bytes, Put | Delete] = {}
        self.guards: dict[bytes, Guard] = {}
        self.pauses_writers = False
        """Whether reads across slots ask a node to pause the writers of their keys."""
        self.has_failed_validation = False
        self.has_conflict = False
        """Whether the function must run again, even if it catches the conflict error."""
        self.changed: bytes | None = None
        """The key that caused the conflict at the commit, if the node has named it."""
        self.invalidated_keys: set[bytes] = set()
        """The keys in `reads` that the function itself has then changed through the client."""
        self.joined_keys: set[bytes] = set()
        """The keys that joined functions have written."""
        self.allows_joining = allows_joining
        """Whether inner transactions may join without ``tx=``, which is called *implicit*."""
        self.has_implicit_join = False
        self.has_stopped_joining = False
        """Whether the run was dropped by `stop_joining`."""
        self.implicit_keys: set[bytes] = set()
        """The keys in `writes` that implicitly joined functions have written."""
        self.invalidated_before: frozenset[bytes] = frozenset()
        """The keys in `invalidated_keys` of earlier runs."""
        self.refused_key: bytes | None = None
        """The key with which an inner transaction was about to invalidate this attempt again."""
        self.must_join = False
        """Whether the function was stopped because it passes an enclosing transaction as ``tx``."""
        self.changed_outer: Attempt | None = None
        """The enclosing attempt that the function has passed as ``tx``, but cannot join."""
        self.requesting_since = inf
        """When the read, commit or turn request in progress began; infinite if there is none."""
        self.is_over = False
        self.has_returned = False
        """Whether the function has ended without an error or a conflict."""
        self.merging = threading.RLock()
        """Held while a joined function hands over its writes, and while the attempt ends."""
        self._core = core
        self._deadline = deadline
        self._keys: dict[bytes, None] = {}
        """All keys that the function has named, in order."""
        self._is_read_current: dict[bytes, bool] = {}
        """For each key that the function has read: False after an implicitly joined write."""
        self._tags: set[bytes] = set()
        """The hash tags of the keys in `_keys`."""
        self._keeps_one_tag = False
        """Whether joining stops if the keys get a second tag; see `note_implicit_join`."""
        self._newest: dict[int, bytes] = {}
        """The highest version in `reads`, for each slot."""
        self._reading = threading.Lock()

    @property
    def root(self) -> Attempt:
        """The attempt of the outermost transaction, which commits for all nested transactions."""
        return self

    @property
    def what(self) -> str:
        """The description of the transaction in error messages."""
        return transaction_on(next(iter(self.root._keys), b""))

    @property
    def seconds_left(self) -> float:
        """The time until the transaction's deadline."""
        return self._deadline - self._core.now()

    def put(self, key: Key, value: Any, ttl: flows.Ttl, content_type: str) -> None:
        """Buffer a put until the commit."""
        try:
            op = flows.put_operation(key, value, ttl, None, content_type, if_absent=False)
        except ValueTooLarge:
            raise ValueTooLarge(
                f"key {shown(key)}: a value in a transaction has up to 1 MiB, also if it is bytes: "
                "split it over keys, or store it with `put` of the client"
            ) from None
        self._write(key, op)

    def delete(self, key: Key) -> None:
        """Buffer a delete until the commit."""
        self._write(key, Delete(check_key(key)))

    def add_guard(self, key: Key, guard: Guard) -> None:
        """Make the commit conditional on the version of `key` that `guard` expects."""
        self.guards[self._register_key(key)] = guard

    def note_implicit_join(self, inner: Attempt) -> None:
        """Prepare for the nested transaction `inner` to join this one (commit as part of it)."""
        # An implicit join must not turn two transactions with one hash tag each into one with two
        # (see `can_include`). If either has used no key yet, that can only be checked as keys are
        # added: on a second tag, `_add_key` makes the transactions run again separately.
        if len(self._tags) + len(inner._tags) <= 1:
            self._keeps_one_tag = True

    def note(self, writes: Iterable[Put | Delete]) -> None:
        """Add `writes` to the write buffer. The caller must have validated their keys.

        An interrupt, such as `KeyboardInterrupt`, leaves either all or none of them buffered.
        """
        self.writes |= {write.key: self._with_kept_ttl(write) for write in writes}

    def note_implicit_writes(self, keys: set[bytes]) -> None:
        """Remember `keys` as written by a nested transaction that joined this one automatically.

        The user's code may expect those writes to be committed already, but they are only buffered.
        Remembering the keys makes it possible to detect when the difference matters, for example
        when the code reads one of them directly through the client.
        """
        self.implicit_keys |= keys
        self._is_read_current |= {key: False for key in keys if key in self._is_read_current}

    def note_outside_write(self, key: bytes, *, deletes: bool) -> None:
        """Record that the user's transaction function wrote `key` outside of the transaction.

        This happens when the function calls the client directly instead of its ``tx`` argument.
        """
        if self.is_invalidated_by(key, deletes=deletes):
            self.invalidated_keys.add(key)
        else:
            self.invalidated_keys.discard(key)

    def is_invalidated_by(self, key: bytes, *, deletes: bool) -> bool:
        """Whether a write to `key` from outside this transaction would invalidate its read set.

        `deletes` says that the write is a delete. Deleting a key that was read as absent is
        harmless.
        """
        return key in self.reads and not (deletes and self.reads[key] is None)

    def stop_joining(self) -> VersionConflict:
        """Abort the outermost transaction, and turn off automatic joins for its retries.

        A nested transaction can *join* the enclosing one (commit as part of it) without the user
        asking for that. Call this if such a join causes a problem, for example if the two together
        have too many keys. In the retries, such nested transactions commit separately.

        Return the `VersionConflict` that the caller must raise.
        """
        self.root.has_stopped_joining = True
        return self.drop("an inner transaction must commit by itself")

    def drop(self, reason: str) -> VersionConflict:
        """Mark the outermost transaction for a retry, and return the error for the caller to raise.

        `reason` becomes part of the error message.
        """
        self.root.has_conflict = True
        return VersionConflict(f"{self.what}: {reason}, the function will run again", None)

    def get_many(self, keys: Iterable[Key], convert: Converter | None) -> Flow[dict[Any, Any]]:
        """Return the values of the keys that exist, taking the buffered writes into account."""
        raw_keys = {key: self._register_key(key) for key in flows.checked_keys(keys)}
        yield from self._read(raw_keys.values())
        self._is_read_current |= dict.fromkeys(raw_keys.values(), True)
        writes = {key: self._pending(key) for key in raw_keys.values()}
        values = {}
        for key, raw_key in raw_keys.items():
            write = writes[raw_key]
            if isinstance(write, Put):
                values[key] = unpack_value(bytes(write.value))
            elif write is None and (record := self.reads[raw_key]) is not None:
                values[key] = yield from self._value(record, key)
        return values if convert is None else {k: convert(v, k) for k, v in values.items()}

    def commit(self) -> Flow[bool]:
        """Commit the buffered writes atomically; return False if the attempt has a conflict."""
        if self.has_conflict or not self.writes:
            return not self.has_conflict
        try:
            return (yield from self.request(self._commit()))
        except BadRequest:
            if not self._is_joined_across_tags:
                raise
            self.stop_joining()
            return False

    def request(self, flow: Flow[T]) -> Flow[T]:
        """Run the network request `flow`, and keep its start time in `requesting_since` meanwhile.

        Other transactions that wait for this transaction read that time. If the request takes too
        long, they assume an outage and stop waiting.
        """
        self.requesting_since = self._core.now()
        try:
            return (yield from flow)
        finally:
            self.requesting_since = inf

    def end(self) -> None:
        """Close the attempt to further use, after its function has ended. This is idempotent."""
        with self.root.merging:
            self.is_over = True
        self._core.running.discard(self)

    def is_outdated_by(self, present: Check) -> bool:
        """Whether this attempt has read a stale version of the key ``present.key``.

        ``present.expect`` is the key's current version.
        """
        return present.key in self.reads and version_of(self.reads[present.key]) != present.expect

    def check_open(self) -> None:
        """Raise an error if the attempt has ended or must run again."""
        if self.is_over:
            raise BadRequest("this transaction is over: use it only inside its function")
        if self.has_conflict:
            raise self._conflict()

    def can_include(self, other: Attempt) -> bool:
        """Whether the nested transaction `other` may commit with this one, given their keys."""
        if max(len(self._tags), len(other._tags)) <= 1:
            # Do not create a transaction with several hash tags: it has lower limits, and older
            # nodes refuse it.
            return len(self._tags | other._tags) <= 1
        # One of the two has several tags already, so those drawbacks apply even without a join.
        return len(self._keys | other._keys) <= TRANSACTION_KEYS_MAX

    def _commit(self) -> Flow[bool]:
        guarded = {key: guard.expected_version() for key, guard in self.guards.items()}
        conditions = guarded | versions_of(self.reads)
        for key, version in guarded.items():
            if conditions[key] != version:  # the function has read another version of this key
                self.guards[key].note_mismatch(version)
                return False
        batch = batches.atomic(self.writes.values(), conditions, "transaction")
        if len(self._tags) > 1:
            batches.check_size_across_tags(batch, "transaction")  # even within one slot
            yield from self._core.ready(self._deadline)
            batch = batches.routed(batch, self._core.table.slot_count, "transaction")
        first = batch.writes[0]
        outcome = yield from self._core.execute_one(batch, first.key, self._deadline)
        if isinstance(outcome, Unsettled):
            mark = _KEY_MARK + (_CHECKED_MARK if isinstance(first, Check) else "")
            outcome = Unsettled(f"{outcome.operation_id}{mark}{first.key.hex()}", outcome.detail)
        if not isinstance(outcome, Done | Conflict):
            refuse(outcome, self.what)
        if isinstance(outcome, Conflict):
            self.changed = outcome.key or None
            if outcome.key in guarded:
                self.guards[outcome.key].note_mismatch(guarded[outcome.key])
        return isinstance(outcome, Done)

    @property
    def _is_joined_across_tags(self) -> bool:
        """Whether a rejected request might succeed if nested transactions committed separately."""
        # A transaction with several hash tags has lower limits, and nodes of earlier releases
        # refuse it. An implicit join may be what added the extra tags or keys.
        return self.has_implicit_join and len(self._tags) > 1

    def _write(self, key: Key, write: Put | Delete) -> None:
        if not self._is_read_current.get(self._register_key(key), True):
            raise self.stop_joining()  # this write could overwrite that of a joined function
        self.note([write])

    def _pending(self, key: bytes) -> Put | Delete | None:
        """Return the buffered write to `key` that this transaction's reads must see, if any."""
        return self.writes.get(key)

    def _with_kept_ttl(self, write: Put | Delete) -> Put | Delete:
        earlier = self.writes.get(write.key)
        if isinstance(write, Put) and write.ttl_ms == KEEP_TTL_MS and earlier is not None:
            return replace(write, ttl_ms=earlier.ttl_ms if isinstance(earlier, Put) else 0)
        return write

    def _register_key(self, key: Key) -> bytes:
        """Validate a key, count it against the transaction's limits, and return it as bytes."""
        self.check_open()
        raw_key = check_key(key)
        self._add_key(raw_key)
        return raw_key

    def _add_key(self, key: bytes) -> None:
        if key in self._keys:
            return
        tag = _tag_of(key)
        is_across_tags = not self._tags.issubset({tag})
        keys_max = TRANSACTION_KEYS_MAX if is_across_tags else ATOMIC_WRITES_MAX
        is_too_many = len(self._keys) >= keys_max
        is_unwanted = is_across_tags and self._keeps_one_tag
        if self.has_implicit_join and (is_unwanted or is_too_many):
            raise self.stop_joining()  # each transaction alone may be within the limits
        if is_too_many and is_across_tags:
            raise batches.too_many_keys("transaction")
        if is_too_many:
            raise BadRequest(f"{self.what}: it may use up to {ATOMIC_WRITES_MAX:,} keys; split it")
        self._tags.add(tag)
        self._keys[key] = None

    def _read(self, keys: Iterable[bytes]) -> Flow[None]:
        """Fetch `keys`, and add them to the transaction's read set.

        Raises:
            VersionConflict: a key that the transaction read earlier has changed since.
        """
        while not self._reading.acquire(blocking=False):  # tasks or threads read one at a time
            yield Pause(_READ_WAIT_S)
        try:
            yield from self.request(self._read_locked(keys))
        except BadRequest as error:
            if self._is_joined_across_tags:
                raise self.stop_joining() from error
            raise
        finally:
            self._reading.release()

    def _read_locked(self, keys: Iterable[bytes]) -> Flow[None]:
        unknown = [key for key in keys if key not in self.reads and key not in self.writes]
        if not unknown:
            return
        new = None
        if self.pauses_writers and len(self._slots([*self.reads, *unknown])) > 1:
            new = yield from self._read_paused(unknown)
        if new is None:
            new = yield from self._read_and_validate(unknown)
        self.reads |= new
        newest = self._newest
        for slot, version in self._versions_by_slot(new):
            newest[slot] = max(newest.get(slot, ABSENT), version)

    def _read_and_validate(self, keys: list[bytes]) -> Flow[Records]:
        new = yield from read_records(self._core, self._deadline, keys)
        versions = self._versions_by_slot(new)
        newest = self._newest
        if all(ABSENT < version <= newest.get(slot, ABSENT) for slot, version in versions):
            return new
        marks_time = len(new) == 1 and None not in self.reads.values()
        others = self.reads if marks_time else self.reads | new
        needs_many_locks = None in others.values() and len(self._slots(others)) > _CHECKED_SLOTS_MAX
        if needs_many_locks:
            paused = yield from self._read_paused(keys)
            if paused:
                return paused
        if others and not (yield from self._still_hold(others)):
            raise self._failed_validation()
        return new

    def _read_paused(self, keys: list[bytes]) -> Flow[Records | None]:
        """Read `keys`, and reread the keys of the read set, in one consistent snapshot.

        To take the snapshot, a node briefly blocks writes to all of these keys. Return the records
        of `keys`, or None if the node could not take the snapshot. Raise `VersionConflict` if a key
        of the read set has changed.
        """
        records = yield from read_paused(self._core, self._deadline, [*self.reads, *keys])
        if records is None:
            return None
        if any(version_of(records[key]) != version_of(old) for key, old in self.reads.items()):
            raise self._failed_validation()
        return {key: records[key] for key in keys}

    def _slots(self, keys: Iterable[bytes]) -> set[int]:
        return set(slots_of(keys, self._core.table.slot_count))

    def _versions_by_slot(self, records: Records) -> list[tuple[int, bytes]]:
        slots = slots_of(records, self._core.table.slot_count)
        return list(zip(slots, map(version_of, records.values()), strict=True))

    def _failed_validation(self) -> VersionConflict:
        self.has_failed_validation = True
        return self._conflict()

    def _still_hold(self, records: Records) -> Flow[bool]:
        return still_hold(self._core, self._deadline, records)

    def _value(self, record: bytes, key: Key) -> Flow[Any]:
        value = value_of(record, key)
        if type(value) is not LargeValue:
            return value
        try:
            return (yield from fetch(self._core, key, record, self.seconds_left))
        except ValueReplaced:
            raise self.root._conflict() from None

    def _conflict(self) -> VersionConflict:
        self.has_conflict = True
        return VersionConflict(f"{self.what}: a key has changed, the function will run again", None)


def has_committed(core: ClientCore, deadline: float, operation_id: str) -> Flow[bool]:
    """Return whether the transaction with this `operation_id` was committed.

    The id comes from the transaction's `OutcomeUnknown` error. If the result is False, the commit
    can never be applied later either.
    """
    own_id, _, key_hex = str(operation_id).partition(_KEY_MARK)
    try:
        key = check_key(bytes.fromhex(key_hex.removeprefix(_CHECKED_MARK)))
    except (ValueError, BadRequest):
        raise BadRequest(
            f"{operation_id!r:.120} is not the id of a transaction: pass the operation_id of its "
            "own OutcomeUnknown"
        ) from None
    only_checks = key_hex.startswith(_CHECKED_MARK)
    outcome = yield from flows.settle_many(core, deadline, key, own_id, only_checks=only_checks)
    if isinstance(outcome, Unsettled):
        outcome = Unsettled(operation_id, outcome.detail)
    if outcome is not None and not isinstance(outcome, Done):
        refuse(outcome, transaction_on(key))
    return outcome is not None


def _tag_of(key: bytes) -> bytes:
    """Return a key's hash tag (the part in braces), or the whole key if it has none."""
    return through_tag(key).partition(b"{")[2][:-1] or key
