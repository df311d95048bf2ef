"""Complete the transactions that stopped nodes had committed, but not yet finished (rule 30).

A transaction across slots is committed when its home slot stores the decision. The other slots keep
their writes in an intent until they learn of the decision. So a reader of stopped nodes applies
each intent that has a commit decision, and ignores all other intents. Nothing is written to the
disks.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from operator import itemgetter

from kvstore.cluster.records import decode_record
from kvstore.cluster.replication.steps import CoordinationId
from kvstore.cluster.replication.transaction_records import (
    INTENTS,
    Decision,
    Intent,
    decode_decision,
    decode_intent,
    finished_changes,
    is_committed_by,
)

Row = tuple[bytes, bytes]
"""A key and its record."""


class CommittedIntents:
    """Applies the pending writes of committed transactions to rows read from stopped nodes.

    When the nodes stopped, a transaction might have been committed in one slot, while its writes
    were still pending in others. Call `add` for all slots before the first `apply`.
    """

    def __init__(self) -> None:
        self._intents: defaultdict[int, list[tuple[bytes, Intent]]] = defaultdict(list)
        """By slot: each intent with its version."""
        self._decisions: dict[CoordinationId, Decision] = {}

    def add(self, slot: int, rows: Iterable[Row]) -> None:
        """Collect the pending writes and the outcomes of transactions from one replica of a slot.

        Raises:
            RecordError: a record is damaged. None of the rows was added.
        """
        intents = []
        decisions = []
        for key, record in rows:
            if key.startswith(INTENTS):
                intents.append((decode_record(record).version, decode_intent(record)))
            else:
                decisions.append(decode_decision(record))
        self._intents[slot] += intents
        self._decisions |= {decision.id: decision for decision in decisions}

    def apply(self, slot: int, rows: Iterator[Row], start: bytes) -> Iterator[Row]:
        """Return the rows of a slot, with the pending writes of committed transactions applied.

        Args:
            slot: The slot.
            rows: Its stored rows from ``start`` on, in the order of their keys.
            start: The lowest key to return.
        """
        changes = dict(chain.from_iterable(self._committed_changes(slot)))
        if not changes:
            return rows
        unchanged = (row for row in rows if row[0] not in changes)
        written = [(key, record) for key, record in changes.items() if record and key >= start]
        return merge(unchanged, sorted(written), key=itemgetter(0))

    def _committed_changes(self, slot: int) -> Iterator[list[tuple[bytes, bytes | None]]]:
        for version, intent in self._intents[slot]:
            decision = self._decisions.get(intent.id)
            if decision is not None and is_committed_by(decision, intent, slot, version):
                yield finished_changes(intent, version)
