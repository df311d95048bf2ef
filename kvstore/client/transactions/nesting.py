"""Tracks the transactions whose functions enclose the current call.

A context variable names the attempts whose functions are running. So a task that such a function
starts is inside them, and so is a thread that gets a copy of the context (`asyncio.to_thread`). Any
other thread cannot be told from an unrelated caller.

A context can outlive the function, be copied by a fork, and be used with another client. Therefore
an attempt counts only while it is also in `ClientCore.running`.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING
from weakref import ref

from kvstore.cluster.operations import Atomic, Check, Delete, Deleted, Done, Number, Scan

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.client.core import ClientCore
    from kvstore.client.transactions.attempts import Attempt
    from kvstore.cluster.operations import Operation, Result

_inside: ContextVar[tuple[ref[Attempt], ...]] = ContextVar("transactions", default=())
"""Innermost first. The references are weak, so that a long-lived task keeps no values alive."""

is_own_request: ContextVar[bool] = ContextVar("is_own_request", default=False)
"""Whether the present request comes from a transaction itself, and not from a call of the user."""


def enter(core: ClientCore, attempt: Attempt) -> None:
    """Mark the current context as running inside a transaction attempt, until the attempt ends."""
    core.running.add(attempt)
    is_own_request.set(False)  # an interrupt may have left it set
    _inside.set(tuple(map(ref, [attempt, *_open_attempts()])))


def enclosing(core: ClientCore) -> list[Attempt]:
    """Return this client's transaction attempts that enclose the current call, innermost first."""
    return [attempt for attempt in _open_attempts() if attempt in core.running]


def check_outside_use(core: ClientCore, ops: Sequence[Operation]) -> None:
    """Abort the current transaction if a direct client call uses a key with an uncommitted write.

    ``ops`` are the operations of that call. The check covers only the writes of nested transactions
    that *joined* the outer one automatically. Those writes are buffered until the outer transaction
    commits, although the user's code may expect them to be stored already.

    Raises:
        VersionConflict: the transaction was aborted. It is retried without automatic joins.
    """
    if is_own_request.get():
        return
    for attempt in enclosing(core):
        if attempt.implicit_keys and any(_uses(op, attempt.implicit_keys) for op in ops):
            raise attempt.stop_joining()


def note_writes(core: ClientCore, ops: Sequence[Operation], results: Sequence[Result]) -> None:
    """Tell the enclosing transactions which keys ``ops`` have successfully written.

    ``ops`` were sent directly through the client from inside a transaction function, not through
    its transaction object. Such a write can invalidate the transaction's own read set.
    """
    for attempt in enclosing(core):
        for op, result in zip(ops, results, strict=True):
            if isinstance(result, Done | Deleted | Number):
                writes = op.writes if isinstance(op, Atomic) else (op,)
                for write in writes:
                    if not isinstance(write, Check):
                        key = write.key  # type: ignore[union-attr]
                        attempt.root.note_outside_write(key, deletes=isinstance(write, Delete))


def _uses(op: Operation, keys: set[bytes]) -> bool:
    if isinstance(op, Atomic):
        return any(write.key in keys for write in op.writes)
    if isinstance(op, Scan):
        return any(
            key.startswith(op.prefix) and op.start <= key and (not op.stop or key < op.stop)
            for key in keys.copy()
        )
    return op.key in keys


def _open_attempts() -> list[Attempt]:
    attempts = [reference() for reference in _inside.get()]
    return [each for each in attempts if each and not (each.is_over or each.root.is_over)]
