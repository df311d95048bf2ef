"""Checks the ordered index against the records on the same disk."""

from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL, INDEX_ROWS, prefix_end
from kvstore.storage.ordered_index import IndexState
from tests.simulation.runtime.process_loop import Violation

ALL = 1_000_000


def check_ordered_index(engine):
    """Raise a `Violation` if a record lacks its row, or a swept index has a row too many."""
    index = engine.index
    if not index.is_maintained:
        return
    rows = engine.scan(Table.ORDERED_INDEX, INDEX_ROWS, prefix_end(INDEX_ROWS), limit=ALL)
    listed = {row[-6:] + row[len(INDEX_ROWS) : -8].replace(b"\0\xff", b"\0") for row, _ in rows}
    stored = {key for key, _ in engine.scan(Table.RECORDS, b"", ABOVE_ALL, limit=ALL)}
    is_ready = index.state is IndexState.READY
    if missing := [key for key in stored - listed if is_ready or key < index.built_up_to]:
        raise Violation(f"the ordered index lacks {min(missing)!r}")
    if is_ready and not index.needs_sweep and listed - stored:
        raise Violation(f"the ordered index still has {min(listed - stored)!r}")


def check_no_index_fault(node):
    """Raise a `Violation` if the scrub has found a missing row. The new index would hide it."""
    if problems := node.indexer.problems():
        raise Violation(problems[0])
