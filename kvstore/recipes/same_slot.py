"""Requests for several keys of one slot, for which the client has no method."""

from contextlib import suppress
from typing import Any, NamedTuple

from kvstore.client import UNCONDITIONAL, ClientCore
from kvstore.client.lowlevel import Flow, Upload, is_large, put_bytes, put_operation, refuse
from kvstore.cluster.limits import SCAN_PAGE_KEYS_MAX
from kvstore.cluster.operations import Atomic, Conflict, Delete, Done, Operation, Page, Put, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import VersionConflict
from kvstore.values.codec import check_key, version_to_text


def write_atomically(
    core: ClientCore, deadline: float, writes: list[Put | Delete]
) -> Flow[str | None]:
    """Write all keys, which must share a ``{tag}``, if all their conditions are met.

    Returns:
        The version of the keys; None if a condition is not met.

    Raises:
        Unavailable: nothing was written.
        OutcomeUnknown: the writes may have happened.
    """
    outcome = yield from core.execute_one(Atomic([*writes]), writes[0].key, deadline)
    if type(outcome) is Done:
        return version_to_text(outcome.version)
    if type(outcome) is Conflict:
        return None
    refuse(outcome, f"writes beginning with {writes[0].key!r}")


def put_atomically(
    core: ClientCore, deadline: float, key: str, value: Any, others: list[Put | Delete]
) -> Flow[bool]:
    """Store a value of any size together with other writes, if all their conditions are met.

    Return whether it was stored. The keys must share a ``{tag}``. The errors are those of
    `write_atomically`.
    """
    if is_large(value):
        upload = Upload(core, key, check_key(key), other_writes=others)
        with suppress(VersionConflict):
            yield from put_bytes(upload, value, deadline - core.now())
            return True
        return False
    put = put_operation(
        key, value, ttl=None, if_version=UNCONDITIONAL, content_type="", if_absent=False
    )
    return (yield from write_atomically(core, deadline, [put, *others])) is not None


class Keys(NamedTuple):
    """A range to scan: up to ``limit`` keys that have ``prefix`` and sort after ``after``."""

    prefix: str
    after: str
    limit: int


def list_keys(core: ClientCore, deadline: float, wanted: list[Keys]) -> Flow[list[list[bytes]]]:
    """Scan several key ranges of one slot, and return a list of keys for each range.

    The slot is that of the first prefix in ``wanted``. To find all their keys there, the prefixes
    must contain the same hash tag, ``{...}``.

    The lists are not a snapshot, so use conditional writes when acting on them.
    """
    yield from core.ready(deadline)
    slot = slot_of(check_key(wanted[0].prefix), core.table.slot_count)
    found: list[list[bytes]] = [[] for _ in wanted]
    unfinished = [*range(len(wanted))]
    while unfinished:
        ops: list[Operation] = []
        for at in unfinished:
            prefix, after, limit = wanted[at]
            last = found[at][-1] if found[at] else after.encode()
            size = min(limit - len(found[at]), SCAN_PAGE_KEYS_MAX)
            ops.append(Scan(slot, check_key(prefix), after=last, limit=size, values=False))
        pages = yield from core.execute(ops, [slot] * len(ops), deadline)
        for at, page in zip(unfinished.copy(), pages, strict=True):
            if type(page) is not Page:
                refuse(page, f"scan of {wanted[at].prefix!r}", reads=True)
            found[at] += page.keys
            if not page.more or len(found[at]) >= wanted[at].limit:
                unfinished.remove(at)
    return found
