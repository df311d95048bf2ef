"""Listing keys as files: what each value is, without its content."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple

from kvstore.client.outcomes import entry_of, refuse, shown, text_keys
from kvstore.client.scanning import PAGE_KEYS, Walk
from kvstore.cluster.operations import Page, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import is_manifest, record_version, value_at
from kvstore.values import check_key, version_to_text

if TYPE_CHECKING:
    from kvstore.client.core import ClientCore
    from kvstore.client.exchange import Flow

_LENGTH_BYTES: Final = {0xC4: 1, 0xC5: 2, 0xC6: 4}
"""The first byte of bytes in MessagePack -> how many bytes have their length."""


class Listed(NamedTuple):
    """A key as a file; ``size`` is None if the value is not bytes: then it is no file."""

    name: str
    size: int | None
    version: str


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
