"""The marks of tables, and what a client remembers of them (`docs/internals/tables.md`)."""

from functools import cache
from itertools import count
from typing import NamedTuple

from kvstore.cluster.placement.slots import slot_of
from kvstore.recipes.tables.definition import Definition


class Mark(NamedTuple):
    """The version of a mark, and the definition at a time when the mark had that version."""

    version: bytes
    definition: Definition


class KnownMarks(dict[tuple[str, str], Mark]):
    """The marks that a client has read, by the id of the cluster and the mark's key."""


def marks_prefix(table: str) -> str:
    """Return what the keys of a table's marks begin with."""
    return f"{table}.table{{"


def mark_key(table: str, record_key: bytes, slot_count: int) -> str:
    """Return the key of the mark in a record's slot."""
    return f"{marks_prefix(table)}{_tag_in(slot_of(record_key, slot_count), slot_count)}}}"


@cache
def _tag_in(slot: int, slot_count: int) -> int:
    return next(n for n in count() if slot_of(b"%d" % n, slot_count) == slot)
