"""Which thread or task has which hold of a lock, lease, election or semaphore.

Callers may share one such object, so each call must find the hold that it is about. A caller that
has called ``acquire`` means the hold that it got, or none if that call failed. A task that was
started in a ``with`` block means the hold of that block. Any other caller means the newest hold,
because one thread may acquire a lock and another release it, as with `threading.Lock`.

The end of a block raises `LeaseLost` if its hold has ended without its knowledge. What other
callers have learned does not count: a health check that reads ``is_held`` tells the block nothing.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from kvstore.errors import BadRequest
from kvstore.recipes.aio.hold import AsyncHold
from kvstore.recipes.concurrency import async_caller
from kvstore.recipes.errors import LeaseLost


@dataclass(eq=False)
class _Holder:
    """A thread or task that has called ``acquire``."""

    hold: AsyncHold | None = None
    """The result of its last ``acquire``, until that is released."""
    has_failed: bool = False
    """Whether its last ``acquire`` has raised, or is still waiting."""
    blocks: list[AsyncHold] = field(default_factory=list)
    """The hold with which each of its open ``with`` blocks began."""


_enclosing: Final[ContextVar[tuple[_Holder, ...]]] = ContextVar("enclosing", default=())
"""The holders in whose blocks the current code runs, or was started."""


class AsyncHolders:
    """The callers of one lock, lease, election or semaphore object, with their holds.

    Args:
        name: The key of the lease, or the prefix of the semaphore's keys, for messages.
    """

    def __init__(self, name: str) -> None:
        self._name = name
        self._by_caller: WeakKeyDictionary[object, _Holder] = WeakKeyDictionary()
        self._unreleased: dict[_Holder, None] = {}
        """The holders that have not released, oldest first. Their threads may have ended."""
        self._in_block: list[_Holder] = []
        """The holder of each open block, oldest first."""

    @property
    def newest(self) -> AsyncHold | None:
        """The newest hold of any caller that is still held."""
        holds = [holder.hold for holder in list(self._unreleased)]
        return next((hold for hold in reversed(holds) if hold and hold.is_held), None)

    def held(self, *, only_own: bool = False) -> AsyncHold | None:
        """Return the hold that the caller means, or None if it is not held.

        The answer is for the user: after None, the caller's block knows of the loss.

        Args:
            only_own: Return None instead of the hold of an unrelated caller.
        """
        holder = self._own()
        if holder is None:
            return None if only_own else self.newest
        hold = holder.hold
        if hold is not None and hold.is_held:
            return hold
        self._note_end_known(holder)
        return None

    async def acquire(self, wait_for_hold: Callable[[], Awaitable[AsyncHold]]) -> None:
        """Give the caller the hold that ``wait_for_hold`` returns.

        Raises:
            BadRequest: the caller has a hold already.
        """
        holder = self._by_caller.setdefault(async_caller(), _Holder())
        if holder.hold is not None and holder.hold.is_held:
            raise BadRequest(f"this thread or task has already acquired {self._name!r}")
        holder.has_failed = True
        await self._release(holder)
        holder.hold = await wait_for_hold()
        holder.has_failed = False
        for other in list(self._unreleased):  # a caller that has lost its hold may never release
            if (hold := other.hold) is not None and not hold.version:
                self._unreleased.pop(other, None)
        self._unreleased[holder] = None

    async def release(self) -> None:
        """Release the hold that the caller means, if there is one."""
        holder = self._own()
        if holder is not None:
            self._note_end_known(holder)
        else:
            with suppress(KeyError):
                holder, _ = self._unreleased.popitem()
                for hold in holder.blocks[-1:]:  # that block goes on without its hold
                    hold.was_lost = True
        if holder is not None:
            await self._release(holder)

    def begin_block(self) -> None:
        """Record that the caller enters a ``with`` block with the hold that it has just got."""
        holder = self._by_caller[async_caller()]
        _enclosing.set((*(outer for outer in _enclosing.get() if outer.blocks), holder))
        if (hold := holder.hold) is None:
            raise LeaseLost(f"another thread or task has released {self._name!r}")
        holder.blocks.append(hold)
        self._in_block.append(holder)

    async def end_block(self, *, has_raised: bool) -> None:
        """Release the hold of the ``with`` block that ends.

        Raises:
            LeaseLost: the hold has ended earlier, and the block neither knows that nor has raised.
        """
        holder = self._own()
        if holder is None or not (holder.blocks or holder.hold):
            # A block in a generator can begin in one thread and end in another.
            holder = next(iter(self._in_block), None)
        if holder is None or not holder.blocks:  # `ExitStack.push` begins no block
            await self.release()
            return
        self._in_block.remove(holder)
        first = holder.blocks.pop()
        last = holder.hold or first  # the block may have acquired again
        await self._release(holder)
        if not has_raised and any(
            each.was_lost and not each.is_end_known for each in (first, last)
        ):
            raise LeaseLost(
                f"{self._name!r} was lost before its `with` block ended, so another owner may have"
                " run at the same time. Use a longer ttl, or write in a transaction that calls"
                " `check(tx=tx)`"
            )

    def _own(self) -> _Holder | None:
        """Return the caller's own holder, or else that of the block in which it was started."""
        holder = self._by_caller.get(async_caller())
        if holder is not None and (holder.hold or holder.has_failed or holder.blocks):
            return holder
        return next((each for each in reversed(_enclosing.get()) if each in self._in_block), None)

    @staticmethod
    def _note_end_known(holder: _Holder) -> None:
        for hold in (holder.hold, *holder.blocks[-1:]):
            if hold is not None:
                hold.is_end_known = True

    async def _release(self, holder: _Holder) -> None:
        hold = holder.hold
        holder.hold = None
        self._unreleased.pop(holder, None)
        if hold is not None:
            await hold.release()
