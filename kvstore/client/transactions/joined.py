"""A transaction that runs as part of another one, like a savepoint.

A `JoinedAttempt` reads through its parent, so its reads are conditions of the outermost commit. It
keeps its writes until its function returns, and then hands them to the parent. Several tasks or
threads may have joined the same parent. Among them the same optimistic rule holds as in the store:
a function runs again if the parent's pending write to a key has changed since it read that key.

A function joins *explicitly* with ``tx=``. Without that argument, it first runs as a separate
transaction. Before the commit, `parent_for` looks at the keys of this trial run, and may decide
that the function joins the enclosing transaction after all. It then joins *implicitly*.

The caller of an implicitly joined function may rely on a separate commit. It shows that if it
writes a key of that function without reading it again, uses such a key through the client, or names
keys that do not fit into one transaction. Then the run is dropped, and joining stops
(`Attempt.stop_joining`).
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.client.transactions.attempts import Attempt
from kvstore.client.transactions.nesting import enclosing
from kvstore.cluster.operations import Delete
from kvstore.errors import VersionConflict

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvstore.client.exchange import Flow
    from kvstore.cluster.operations import Put


class JoinedAttempt(Attempt):
    """One run of a nested transaction that commits as part of `parent`, like a savepoint."""

    def __init__(self, parent: Attempt, *, is_implicit: bool) -> None:
        super().__init__(parent._core, parent._deadline)
        self.reads = parent.reads
        self._parent = parent
        self._is_implicit = is_implicit
        if is_implicit:
            self.root.has_implicit_join = True
        self._seen: dict[bytes, Put | Delete | None] = {}
        """The parent's pending write to each key that was read."""

    @property
    def root(self) -> Attempt:
        """The attempt of the outermost transaction, which commits for all nested transactions."""
        return self._parent.root

    def adopt(self, alone: Attempt) -> Flow[bool]:
        """Take over the reads and writes of an uncommitted trial run of this nested transaction.

        The argument `alone` is that run. Reusing it saves calling the user's function again.

        Returns:
            False if the run cannot be reused, for example because it had a conflict, or because
            the enclosing transaction sees another version of a key that the run read.
        """
        self.root.note_implicit_join(alone)
        if alone.has_conflict:
            return False
        try:
            yield from self._read([self._register_key(key) for key in alone.reads])
        except VersionConflict:
            return False
        if any(self._pending(key) or self.reads[key] != seen for key, seen in alone.reads.items()):
            return False
        self.writes = {self._register_key(key): write for key, write in alone.writes.items()}
        self.guards = {self._register_key(key): guard for key, guard in alone.guards.items()}
        return True

    def merge(self) -> bool:
        """Add this nested transaction's buffered writes to those of the enclosing transaction.

        Return False, and add nothing, if the nested transaction has a conflict and must run again.
        """
        with self.root.merging:
            self._parent.check_open()
            if self.has_conflict or not self.is_current():
                return False
            if self.guards and self._is_implicit:
                raise self.stop_joining()  # the caller may release the lock before the outer commit
            self._parent.guards |= self.guards
            self._parent.note(self.writes.values())
            implicit_keys = set(self.writes) if self._is_implicit else self.implicit_keys
            self._parent.note_implicit_writes(implicit_keys)
            self.root.joined_keys.update(self.writes)
            return True

    def check_open(self) -> None:
        """Raise an error if this attempt or an enclosing one has ended or must run again."""
        self._parent.check_open()
        super().check_open()

    def check_time(self) -> None:
        """Check that there is time left to run this nested transaction again after a conflict.

        Raises:
            VersionConflict: the deadline has passed. This passes the conflict on to the outermost
                transaction, which has the same deadline. Its retry loop then raises
                `DeadlineExceeded`.
        """
        if self._core.now() >= self._deadline:
            raise self.root._conflict()

    def is_part_of(self, other: Attempt) -> bool:
        """Whether this attempt is nested in `other`, directly or indirectly."""
        parent = self._parent
        return parent is other or (isinstance(parent, JoinedAttempt) and parent.is_part_of(other))

    def is_current(self) -> bool:
        """Whether this nested transaction's reads are still valid in the enclosing transaction.

        They are not if the enclosing transaction has since buffered a new write to one of the keys.
        """
        return all(self._parent._pending(key) is seen for key, seen in self._seen.copy().items())

    def _pending(self, key: bytes) -> Put | Delete | None:
        return self.writes.get(key) or self._seen.setdefault(key, self._parent._pending(key))

    def _add_key(self, key: bytes) -> None:
        self._parent._add_key(key)

    def _read(self, keys: Iterable[bytes]) -> Flow[None]:
        keys = [key for key in keys if key not in self.writes]
        yield from self._parent._read(keys)
        with self.root.merging:
            for key in keys:
                self._pending(key)
            if not self.is_current():
                raise self._conflict()


def innermost_part(attempt: Attempt) -> Attempt:
    """Return the transaction that should record a read or write made through a ``tx`` object.

    `attempt` is the transaction that owns the object, and is normally the result. But nested
    transactions that commit as part of `attempt` can use that object too. For a call from inside
    them, the result is the innermost one.
    """
    # A nested function may write through the `tx` of an enclosing function. Such writes must count
    # as the nested function's own. Otherwise they would conflict with its reads, and remain when it
    # raises or runs again.
    for each in enclosing(attempt._core):
        if isinstance(each, JoinedAttempt) and each.is_part_of(attempt):
            return each
    return attempt


def parent_for(alone: Attempt, outers: list[Attempt]) -> Attempt | None:
    """Return the enclosing transaction that a nested one should join, or None if it need not.

    To *join* is to commit as part of the enclosing transaction. A nested transaction joins if a
    separate commit would go wrong, for example by changing a key that an enclosing transaction has
    read. The result is also None if a join is not possible, as when there would be too many keys.

    Args:
        alone: A trial run of the nested transaction, which has not been committed.
        outers: The transactions that enclose it, innermost first.
    """
    if alone.has_stopped_joining or not _can_join(alone, outers):
        return None
    for outer in outers:
        root = outer.root
        if (
            # The function has passed an enclosing transaction as `tx` (see `check_middle`).
            alone.must_join
            # A separate commit would force the enclosing transaction to retry.
            or any(key in root.reads for key in alone.writes)
            # A separate transaction would not see the uncommitted write of a joined function.
            or any(key in root.joined_keys for key in (*alone.reads, *alone.writes))
        ):
            # The innermost, so that the writes are dropped if any function in between runs again.
            return outers[0]
    return None


def check_middle(parent: Attempt) -> None:
    """Prevent a call ``transact(function, tx=parent)`` from adding its writes to `parent` twice.

    That could happen if the call is made from a third transaction, here ``middle``::

        parent                                 the outer transaction
            transact(middle)                   a separate transaction with its own retries
                transact(function, tx=parent)  adds its writes to parent

    Each retry of ``middle`` would add the writes again. Without such a transaction in between, this
    function does nothing.

    Raises:
        VersionConflict: ``middle`` must run again, this time as part of the outer transaction.
    """
    inside = enclosing(parent._core)
    roots = [each.root for each in inside]
    if parent.root not in roots[1:] or parent.root is roots[0]:
        return
    middle = roots[0]
    if _can_join(middle, [each for each in inside if each.root is not middle]):
        # As a joined function, `middle` buffers the writes itself, so a retry discards them.
        middle.must_join = True
        raise middle.drop("it must be part of the transaction that it passes as tx")
    # `middle` cannot join, so the writes go directly to `parent`. To discard them, a later conflict
    # in `middle` must restart `parent` too.
    for root in roots[: roots.index(parent.root)]:
        root.changed_outer = parent.root


def check_commit(alone: Attempt, outers: list[Attempt]) -> None:
    """Stop a nested transaction that would make an enclosing one retry for ever.

    `alone` is a nested transaction that is about to commit separately, and `outers` are the
    transactions that enclose it. If `alone` writes a key that an enclosing transaction has read,
    the enclosing transaction must retry. The retry runs the nested transaction again, which can
    cause the same conflict again. So this is allowed only once for each key.

    Raises:
        VersionConflict: it would happen a second time. This aborts the enclosing transaction, which
            is then not retried: its ``transact`` raises `BadRequest`.
    """
    for outer in outers:
        root = outer.root
        for key in sorted(root.invalidated_before.intersection(alone.writes)):
            is_delete = isinstance(alone.writes[key], Delete)
            if not root.is_over and root.is_invalidated_by(key, deletes=is_delete):
                root.refused_key = key
                raise root.drop("an inner transaction conflicts with it")


def _can_join(alone: Attempt, outers: list[Attempt]) -> bool:
    return (
        alone.changed_outer is None
        and all(outer.root.allows_joining for outer in outers)
        and outers[0].root.can_include(alone)
    )
