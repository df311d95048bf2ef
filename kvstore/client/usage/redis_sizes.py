"""Adds up the pages of each Redis collection for `sizes`, and finds the key that they belong to.

A scan returns the pages of a collection one after the other, after the heads of their partition. So
only one unfinished collection is kept for each slot.
"""

from collections.abc import Iterable

import msgspec

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Flow
from kvstore.client.outcomes import refuse, shown, text_key
from kvstore.client.usage.owners import is_head_of, owner_record_of, owners_in, read_records
from kvstore.cluster.operations import Code, Failed, Found
from kvstore.cluster.records import value_at
from kvstore.common.redis_keys import REDIS


class Pages(msgspec.Struct):
    """The pages of one Redis collection.

    Attributes:
        owner_record: The key of the record that names the collection.
        name: The key of its head; or of its first page, if it is deleted or may not be read.
        count: The number of pages.
        size_bytes: Their total size.
        head_bytes: The size of the head; 0 unless ``name`` is the head.
    """

    owner_record: bytes
    name: bytes
    count: int = 0
    size_bytes: int = 0
    head_bytes: int = 0


class Collector:
    """Separates the pages of Redis collections from the other keys of a scan."""

    def __init__(self) -> None:
        self._unfinished: dict[int, Pages] = {}

    def split(
        self, slot: int, keys: list[bytes], sizes: list[int], *, more: bool
    ) -> tuple[list[bytes], list[int], list[Pages]]:
        """Return the other keys, their sizes, and the collections whose last page has come."""
        collections = [self._unfinished.pop(slot)] if slot in self._unfinished else []
        if keys and keys[-1] >= REDIS:
            others = {}
            for key, size in zip(keys, sizes, strict=True):
                owner_record = owner_record_of(key)
                if owner_record is None:
                    others[key] = size
                    continue
                if not collections or collections[-1].owner_record != owner_record:
                    collections.append(Pages(owner_record, name=key))
                collections[-1].count += 1
                collections[-1].size_bytes += size
            keys = list(others)
            sizes = list(others.values())
        if more and collections:
            self._unfinished[slot] = collections.pop()
        return keys, sizes, collections


def find_heads(core: ClientCore, deadline: float, collections: list[Pages]) -> Flow[None]:
    """Set ``name`` and ``head_bytes`` of the collections that a Redis key refers to."""
    records = yield from _read(core, deadline, [pages.owner_record for pages in collections])
    owners = owners_in(records)
    heads = yield from _read(core, deadline, owners.values())
    for pages in collections:
        name = owners.get(pages.owner_record, b"")
        head = heads.get(name)
        if type(head) is Found and is_head_of(head, pages.owner_record):
            pages.name = name
            pages.head_bytes = len(name) + len(head.record) - value_at(head.record)


def is_forbidden(outcome: Outcome) -> bool:
    """Return whether the caller's token does not allow an operation."""
    return type(outcome) is Failed and outcome.code is Code.FORBIDDEN


def _read(core: ClientCore, deadline: float, keys: Iterable[bytes]) -> Flow[dict[bytes, Outcome]]:
    outcomes = yield from read_records(core, deadline, keys)
    for key, outcome in outcomes.items():
        if type(outcome) is Failed and not is_forbidden(outcome):
            refuse(outcome, f"get of {shown(text_key(key))}", reads=True)
    return outcomes
