"""Lets the last write of a transaction share the frames and fsyncs of another write: rule 26.

When a participant receives `Finish`, the client has its answer already. So the participant keeps
the step until its node writes anyway, until somebody needs the locked keys, or until the next
timer. That saves a third of the fsyncs of a transfer.

The intent and its locks remain meanwhile. To all other rules, this is only a late message.
"""

from kvstore.cluster.replication.context import Context
from kvstore.cluster.replication.locks import SlotLocks
from kvstore.cluster.replication.messages import Step


class DeferredFinishes:
    """The `Finish` steps of committed transactions that this node has not executed yet."""

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self.steps: list[Step] = []

    def are_due(self) -> bool:
        """Return whether the node writes in this tick, or a slot needs its step now."""
        ctx = self._ctx
        if ctx.me in ctx.out.after_fsync:
            return True
        return not all(may_defer(ctx.locks.get(step.slot)) for step in self.steps)

    def take(self) -> list[Step]:
        """Remove and return all steps."""
        steps = self.steps
        self.steps = []
        return steps


def may_defer(locks: SlotLocks | None) -> bool:
    """Return whether nobody waits for the writes of a slot's intents.

    A slot with one member defers nothing, because even its eventual gets see every returned commit.
    """
    if locks is None or locks.waiters or locks.primary.feed is not None:
        return False
    return len(locks.slot.config.members) > 1
