"""Checks the index of expiry times against the records on the same disk."""

from kvstore.cluster.records import expires_at_ms, is_intact
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import ABOVE_ALL, INDEXED_UP_TO, prefix_end
from tests.simulation.runtime.process_loop import Violation

KEYS_MAX = 64
"""Only so many keys are checked, because that is done after each change."""


def check_expiry_index(engine, prefix, *, has_locks=False):
    """Raise a `Violation` if the index lacks a record of a generation, or lists a deleted one.

    With ``has_locks`` a key may be listed too late: it was locked when it was due (R23).
    """
    if engine.get(Table.META, INDEXED_UP_TO) != ABOVE_ALL:
        return
    end = prefix_end(prefix)
    for key, record in engine.scan(Table.RECORDS, prefix, end, limit=KEYS_MAX):
        if is_intact(record) and (at_ms := expires_at_ms(record)):
            time, name = at_ms.to_bytes(8, "big"), key[len(prefix) :]
            if has_locks:
                time = max(time, engine.get(Table.EXPIRY, prefix + b"k" + name) or b"")
            row = prefix + b"t" + time + name
            if engine.get(Table.EXPIRY, row) is None:
                raise Violation(f"the index of expiry times lacks {key!r}")
    for row, _ in engine.scan(Table.EXPIRY, prefix + b"t", end, limit=KEYS_MAX):
        time, key = row[len(prefix) + 1 :][:8], row[len(prefix) + 9 :]
        is_current = engine.get(Table.EXPIRY, prefix + b"k" + key) == time
        if not is_current or engine.get(Table.RECORDS, prefix + key) is None:
            raise Violation(f"the index of expiry times still has {key!r}")
