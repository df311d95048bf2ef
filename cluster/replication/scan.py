"""One page of a scan: a range of one slot's keys, all read at one moment (rule 6).

Expired records are left out, and deleted as by any other read (rule 7), so that a primary with a
slower clock does not show them again. The page is therefore answered when that delete has
committed. Expired records count towards the page's limits. A page full of them has few keys or none
but still says ``more``, and the scan continues from the same key, where those records are now gone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvstore.cluster.limits import EXPIRY_TICK_KEYS_MAX, SCAN_PAGE_BYTES_MAX
from kvstore.cluster.operations import Page
from kvstore.cluster.records import FLAGS_AT, HEAD_BYTES_MAX, are_intact, is_expired
from kvstore.cluster.replication.store import check_intact
from kvstore.cluster.replication.writes import delete_expired

if TYPE_CHECKING:
    from kvstore.cluster.operations import Scan
    from kvstore.cluster.replication.context import Context
    from kvstore.cluster.replication.slot import Primary, Slot

PAGE_KEYS_MAX = 4_096
"""A page ends early after about so many keys: some milliseconds in which nobody else is served."""


def read_page(slot: Slot, primary: Primary, op: Scan, ctx: Context) -> Page:
    """Read the page at this moment; the caller answers it by rule 6.

    Raises:
        Damage: a record on the page fails its checksum (R18).
    """
    (begin, stop), limit = op.bounds(), op.keys_max
    keys: list[bytes] = []
    records: list[bytes] = []
    expired: list[bytes] = []
    room, more = SCAN_PAGE_BYTES_MAX, True
    enough = min(limit + 1, PAGE_KEYS_MAX)
    while more and room > 0 and len(keys) < enough and len(expired) < EXPIRY_TICK_KEYS_MAX:
        count = min(limit + 1 - len(keys), EXPIRY_TICK_KEYS_MAX)
        rows = ctx.store.scan(slot.prefix, begin, count, room, op.prefix, stop, op.reverse)
        room -= sum([len(key) + len(record) for key, record in rows])
        more = len(rows) == count or room <= 0
        if op.values and not are_intact([record for _, record in rows]):
            for key, record in rows:
                check_intact(key, record)
        if more and op.reverse:
            stop = rows[-1][0]
        elif more:
            begin = rows[-1][0] + b"\0"
        gone = {key for key, record in rows if record[FLAGS_AT] and is_expired(record, ctx.unix_ms)}
        if gone:
            expired += sorted(gone)
            rows = [row for row in rows if row[0] not in gone]
        keys += [key for key, _ in rows]
        if op.values:
            end = HEAD_BYTES_MAX if op.heads else None
            records += [record[:end] for _, record in rows]
    if expired:
        delete_expired(slot, primary, expired, ctx)
    return Page(keys[:limit], records[:limit], more)
