"""Jobs on the keys of a prefix that need no values: count them, delete them, list them as files."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.client.many import delete_many
from kvstore.client.outcomes import entry_of, refuse, shown, text_keys
from kvstore.client.scanning import PAGE_KEYS, Walk
from kvstore.cluster.operations import Page, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import is_manifest, record_version, value_at
from kvstore.errors import PartialFailure
from kvstore.values import check_key, version_to_text

if TYPE_CHECKING:
    from kvstore.client.core import ClientCore
    from kvstore.client.exchange import Flow
    from kvstore.client.outcomes import Key

_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""The first byte of bytes in MessagePack -> how many bytes have their length."""


class Listed(NamedTuple):
    """A key as a file; ``size`` is None if the value is not bytes: then it is no file."""

    name: str
    size: int | None
    version: str


def count(core: ClientCore, deadline: float, prefix: Key) -> Flow[int]:
    """Return how many keys begin with a prefix. The time is for each step."""
    timeout_s = deadline - core.now()
    walk, total = Walk(core, prefix, values=False), 0
    while not walk.ended:
        keys, _ = yield from walk.next_records(core.now() + timeout_s, PAGE_KEYS)
        total += len(keys)
    return total


def delete_prefix(core: ClientCore, deadline: float, prefix: Key) -> Flow[int]:
    """Delete the keys that begin with a prefix; returns how many. The time is for each step.

    Raises:
        PartialFailure: keys of a page could not be deleted. The pages after it were not tried.
    """
    timeout_s = deadline - core.now()
    walk, deleted = Walk(core, prefix, values=False), 0
    while not walk.ended:
        keys, _ = yield from walk.next_records(core.now() + timeout_s, PAGE_KEYS)
        try:
            deleted += yield from delete_many(core, core.now() + timeout_s, text_keys(keys))
        except PartialFailure as failure:
            raise PartialFailure(
                f"delete_prefix of {shown(prefix)} has stopped, and more keys may be left than the "
                f"{len(failure.errors):,} in `errors`; the first is "
                f"{next(iter(failure.errors.values()))}",
                failure.errors,
            ) from None
    return deleted


def list_all(core: ClientCore, deadline: float, prefix: str) -> Flow[list[Listed]]:
    """Return all keys that begin with a prefix, and are text. The time is for each step."""
    timeout_s = deadline - core.now()
    walk, found = Walk(core, prefix, values=True, heads=True), list[Listed]()
    yield from walk.search(deadline)
    while not walk.ended:
        keys, records = yield from walk.next_records(core.now() + timeout_s, PAGE_KEYS)
        names = zip(text_keys(keys), records, strict=True)
        found += [_listed(name, record) for name, record in names if isinstance(name, str)]
    return found


def list_one(core: ClientCore, deadline: float, name: str) -> Flow[Listed | None]:
    """Return the key with exactly this name, or None."""
    key = check_key(name)
    yield from core.ready(deadline)
    op = Scan(slot_of(key, core.table.slot_count), key, b"", 1, True, heads=True)
    page = yield from core.execute_one(op, key, deadline)
    if type(page) is not Page:
        refuse(page, f"look for {shown(name)}", reads=True)
    return _listed(name, page.records[0]) if page.keys == [key] else None


def _listed(name: str, record: bytes) -> Listed:
    version = version_to_text(record_version(record))
    if is_manifest(record):
        return Listed(name, entry_of(record, name).value.size, version)
    at = value_at(record)
    length_bytes = _LENGTH_BYTES.get(record[at], 0)
    size = int.from_bytes(record[at + 1 : at + 1 + length_bytes], "big")
    return Listed(name, size if length_bytes else None, version)
