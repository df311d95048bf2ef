"""Which coordination may wait for which, so that no waits form a cycle: rule 24.

There are two classic ways to prevent deadlocks, and each is better for some batches.

- *Lock ordering*: wait only in a slot below all in which you hold a lock. Nobody has to abort, but
  a batch that may wait everywhere needs one replicated write for each slot, one after another.
- *Wait-die* (Rosenkrantz, Stearns and Lewis, 1978): wait only for a holder of lower priority, and
  abort otherwise. A batch can wait in all its slots at once, and the oldest one never aborts.

Ordering applies between two coordinations without a priority, and wait-die in all other cases. So
along a chain of waits the priority never rises, and where it stays the same the slot number falls.
A coordination that holds no lock cannot be part of a cycle, and may always wait.
"""

from kvstore.cluster.replication.coordinations import Coordination
from kvstore.cluster.replication.locks import NO_PRIORITY, HeldIntent, Priority
from kvstore.cluster.replication.slot import Call
from kvstore.cluster.replication.steps import Lock


def priority_of(subject: Lock | Coordination) -> Priority:
    """Return the priority of a coordination: the earlier its call got one, the higher."""
    if subject.priority_ms is None:
        return NO_PRIORITY
    return (-subject.priority_ms, subject.id.home, -subject.id.number)


def may_wait(subject: Call | Lock | Coordination, holder: HeldIntent) -> bool:
    """Return whether a call, a `Lock` or a decision may wait for the locks of ``holder``."""
    if isinstance(subject, Call):
        return True
    holds_no_lock = subject.is_only if isinstance(subject, Lock) else not subject.versions
    if holds_no_lock:
        return True
    priority = priority_of(subject)
    if priority == holder.priority == NO_PRIORITY:
        # A decision is always in order, because the home is the lowest slot.
        return not isinstance(subject, Lock) or subject.may_wait
    return priority > holder.priority
