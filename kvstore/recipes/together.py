"""Requests for several keys of one slot, for which the client has no method."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from kvstore.client.lowlevel import entry_of, refuse
from kvstore.cluster.limits import SCAN_PAGE_KEYS_MAX
from kvstore.cluster.operations import Atomic, Conflict, Done, Found, Get, Incr, Number, Page, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import CorruptValue
from kvstore.values import check_key, version_to_text

if TYPE_CHECKING:
    from collections.abc import Sequence

    from kvstore.client import ClientCore, Entry
    from kvstore.client.lowlevel import Flow, Outcome
    from kvstore.cluster.operations import Delete, Operation, Put


def write_together(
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
    return _version_of(outcome, writes)


def write_and_read(
    core: ClientCore, deadline: float, writes: list[Put], key: str
) -> Flow[tuple[str | None, Entry | None]]:
    """Do the same, and read another key of the slot after the write, in the same request.

    The entry is None if it is not known. A write that is sent again comes after its reads, so the
    first key is read too: it shows whether the write had happened.
    """
    yield from core.ready(deadline)
    ops: list[Operation] = [Atomic([*writes]), Get(writes[0].key), Get(check_key(key))]
    slot = slot_of(writes[0].key, core.table.slot_count)
    outcome, written, read = yield from core.execute(ops, [slot] * len(ops), deadline)
    version = _version_of(outcome, writes)
    if type(written) is Found and type(read) is Found:
        with suppress(CorruptValue):  # a read of its own will say so
            if entry_of(written.record, writes[0].key).version == version:
                return version, entry_of(read.record, key)
    return version, None


def _version_of(outcome: Outcome, writes: Sequence[Put | Delete]) -> str | None:
    if type(outcome) is Done:
        return version_to_text(outcome.version)
    if type(outcome) is Conflict:
        return None
    refuse(outcome, f"writes beginning with {writes[0].key!r}")


def count_up(core: ClientCore, deadline: float, key: str) -> Flow[tuple[int, str]]:
    """Add 1 to a counter, and return its number and its version."""
    raw_key = check_key(key)
    outcome = yield from core.execute_one(Incr(raw_key, 1), raw_key, deadline)
    if type(outcome) is Number:
        return outcome.value, version_to_text(outcome.version)
    refuse(outcome, f"incr of {key!r}")


class Keys(NamedTuple):
    """Which keys to list: up to ``limit`` that begin with a prefix and come after a key."""

    prefix: str
    after: str
    limit: int


def list_together(
    core: ClientCore, deadline: float, wanted: list[Keys], *, is_guess: bool = False
) -> Flow[list[list[bytes]]]:
    """Return several lists of keys. All prefixes have the same whole ``{tag}``.

    A guess saves a round trip, and may be wrong (`Scan.unconfirmed`).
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
            ops.append(Scan(slot, check_key(prefix), last, size, False, unconfirmed=is_guess))
        pages = yield from core.execute(ops, [slot] * len(ops), deadline)
        for at, page in zip(unfinished.copy(), pages, strict=True):
            if type(page) is not Page:
                refuse(page, f"scan of {wanted[at].prefix!r}", reads=True)
            found[at] += page.keys
            if not page.more or len(found[at]) >= wanted[at].limit:
                unfinished.remove(at)
    return found
