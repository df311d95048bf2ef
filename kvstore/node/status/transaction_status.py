"""What a node reports about the transactions across slots in the slots that it leads."""

from collections import defaultdict
from collections.abc import Callable

from kvstore.cluster.ballot import NodeId
from kvstore.cluster.slot_table import SlotTable
from kvstore.cluster.transactions.transactions import Blocked
from kvstore.node.status.status_records import BlockedKeys, TransactionStatus, name_order


def transaction_status(table: SlotTable, name_of: Callable[[NodeId], str]) -> TransactionStatus:
    """Return the cross-slot transaction counters, and the keys that have been locked for long.

    The locked keys are grouped by the slot that coordinates their transaction.
    """
    by_home: defaultdict[int, list[Blocked]] = defaultdict(list)
    for intent in table.transactions.blocked():
        missing, count = table.missing_members(intent.slot)
        if 2 * missing < count:  # without a quorum, all keys of the slot are stopped anyway
            by_home[intent.home].append(intent)
    blocked = []
    for home, intents in sorted(by_home.items()):
        members = table.members_of(home)
        unreachable = [name_of(node) for node in members if node not in table.reachable]
        blocked.append(
            BlockedKeys(
                home,
                slots=sorted({intent.slot for intent in intents}),
                keys=sum(intent.keys for intent in intents),
                age_ms=max(intent.age_ms for intent in intents),
                members=len(members),
                unreachable=sorted(unreachable, key=name_order),
            )
        )
    counts = table.transactions.counts()
    return TransactionStatus(
        committed_total=counts.committed_total,
        conflicts_total=counts.conflicts_total,
        aborted_total=counts.aborted_total,
        lock_waits_total=counts.lock_waits_total,
        intents=counts.intents,
        blocked=blocked,
    )
