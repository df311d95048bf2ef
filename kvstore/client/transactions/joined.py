"""A transaction that runs as part of another one, like a savepoint.

A `JoinedAttempt` reads through its parent, so its reads are conditions of the outermost commit. It
keeps its writes until its function returns, and then hands them to the parent. Several tasks or
threads may have joined the same parent. Among them the same optimistic rule holds as in the store:
a function runs again if the parent's pending write to a key has changed since it read that key.

A function joins *explicitly* with ``tx=``, and *implicitly* where `parent_for` says so. The caller
of an implicitly joined function may rely on a separate commit. It shows that if it writes a key of
that function without reading it again, uses such a key through the client, or names keys that do
not fit into one transaction. Then the run is dropped, and joining stops (`Attempt.stop_joining`).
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
        """Reuse the reads and writes of an earlier run of this nested transaction's function.

        `alone` is that earlier run. It began as a separate transaction, and was not committed.

        Returns:
            False if the function must run again: either `alone` had a conflict, or the enclosing
            transaction sees other values than `alone` read.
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
    """Return the attempt that should record a read or write on the ``tx`` object of `attempt`.

    This is normally `attempt` itself. But the call can come from the function of a nested
    transaction that commits as part of `attempt`. That function may use the outer ``tx`` object
    instead of its own. The result is then the nested transaction's attempt. If several such
    functions enclose the call, the innermost one counts.
    """
    # A nested function may write through the `tx` of an enclosing function. Such writes must count
    # as the nested function's own. Otherwise they would conflict with its reads, and remain when it
    # raises or runs again.
    for each in enclosing(attempt._core):
        if isinstance(each, JoinedAttempt) and each.is_part_of(attempt):
            return each
    return attempt


def parent_for(alone: Attempt, outers: list[Attempt]) -> Attempt | None:
    """Decide whether a nested transaction, called without ``tx=``, joins the one around it.

    To *join* is to commit as part of the enclosing transaction. `alone` is an uncommitted run of
    the nested transaction, and `outers` are the attempts that enclose it, innermost first. There
    are three reasons to join:

    - `alone` writes a key that an enclosing transaction has read. A separate commit would force
      that transaction to retry.
    - `alone` uses a key that an earlier joined transaction has written. That write is not committed
      yet, so a separate transaction would not see it.
    - `check_middle` has demanded it.

    Returns:
        The attempt to join, which is ``outers[0]``. None if there is no reason to join, or if
        joining is not allowed.
    """
    if alone.has_stopped_joining or not _can_join(alone, outers):
        return None
    for outer in outers:
        root = outer.root
        if (
            alone.must_join
            or any(key in root.reads for key in alone.writes)
            or any(key in root.joined_keys for key in (*alone.reads, *alone.writes))
        ):
            # The innermost, so that the writes are dropped if any function in between runs again.
            return outers[0]
    return None


def check_middle(parent: Attempt) -> None:
    """Prevent the writes of a call ``transact(function, tx=parent)`` from being applied twice.

    The risk needs three levels of nesting::

        parent                                 the outer transaction
            transact(middle)                   no tx=, so it is retried independently
                transact(function, tx=parent)  adds its writes to parent

    Each retry of ``middle`` would add the same writes to `parent` again. This function detects such
    a middle transaction, and ties its retries to the outer ones in one of two ways:

    - If ``middle`` is allowed to commit as part of the transaction around it (see `_can_join`), it
      is aborted with `VersionConflict`. It then runs again as such a part.
    - Otherwise ``middle`` continues, but a conflict in it will restart `parent` too.
    """
    inside = enclosing(parent._core)
    roots = [each.root for each in inside]
    if parent.root not in roots[1:] or parent.root is roots[0]:
        return
    middle = roots[0]
    if _can_join(middle, [each for each in inside if each.root is not middle]):
        middle.must_join = True
        raise middle.drop("it must be part of the transaction that it passes as tx")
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
