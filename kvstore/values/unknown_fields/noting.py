"""Remembers, for later writes, which reads have met unknown fields."""

import weakref
from functools import partial
from typing import Any, Final

from kvstore.values.typed.classes import (
    bare,
    class_of,
    current_names,
    forget_classes,
    is_record,
    items_of,
    outer_parts,
    walk,
)
from kvstore.values.typed.comparing import generic_origin, pack
from kvstore.values.typed.errors import Reader
from kvstore.values.typed.reading import checked_reader
from kvstore.values.unknown_fields.detecting import detector
from kvstore.values.unknown_fields.nodes import Node, Nodes, nested_fields

lacking: Final[dict[type, list[Any]]] = {}
"""For each outermost record class, the annotations whose reads have met unknown fields."""

Origin = tuple[Any, ...]
"""Recognizes the stored record that an instance was read from or written as."""

_origins: Final[dict[int, tuple[Any, list[Origin]]]] = {}
"""By id of a nested record: a weak reference, and its origins."""


def noting_reader(kind: Any) -> Reader:
    """Return the reader for a ``type=`` argument, which also notes unknown fields."""
    read = checked_reader(kind)
    try:
        parts = [*walk(kind)]
    except NameError:  # Pydantic also finds the names that were local where a model was defined
        return read
    detect = detector(kind)
    if detect is None:
        return read
    classes = {generic_origin(class_of(part)) for part in outer_parts(kind) if is_record(part)}
    is_flat = is_record(bare(kind)) and not nested_fields(bare(kind))
    names = [(class_of(part), current_names(class_of(part))) for part in parts if is_record(part)]

    def read_and_note(stored: Any) -> Any:
        nonlocal read, names
        value = read(stored)
        if not detect([stored]):
            return value
        if any(current_names(cls) != known for cls, known in names):  # %autoreload has added it
            forget_classes()
            read, names = noting_reader(kind), []
            return read(stored)
        for cls in classes:
            if kind not in lacking.setdefault(cls, []):
                lacking[cls].append(kind)
        if not is_flat:
            nodes = Nodes(kind, value, stored)
            for node in nodes.all:
                note_origin(node, read_origin(node))
            # No write can tell these from plain dicts, so they carry their fields themselves.
            for typed_dict, unknown in nodes.open_dicts:
                typed_dict.update(unknown)
        return value

    return read_and_note


def read_origin(node: Node) -> Origin:
    """Return the origin of a record that was read. It holds while only unknown fields change."""
    return node.path, node.content


def written_origin(node: Node, unknown: dict[Any, Any]) -> Origin:
    """Return the origin of a record that is about to be written with these unknown fields.

    The write may fail. With the fields, the origin cannot match an equal record that has others.
    """
    return node.path, node.content, pack(unknown)


def origins_of(node: Node) -> list[Origin]:
    """Return the origins of a record, latest first."""
    _, places = _origins.get(id(node.value), (None, []))
    return places[::-1]


def note_origin(node: Node, origin: Origin) -> None:
    """Remember an origin of a nested record, if it allows a weak reference."""
    key = id(node.value)
    if node.path and type(node.value).__weakrefoffset__:
        reference = weakref.ref(node.value, partial(_origins.pop, key))
        _, places = _origins.setdefault(key, (reference, []))
        if places[-1:] != [origin]:
            places.append(origin)
        del places[1:-2]  # the latest write may still fail


def lacking_kinds(value: Any) -> list[Any]:
    """Return the annotations under which a record of ``value`` has met unknown fields."""
    cls: Any = type(value)
    if is_record(cls):
        return lacking.get(generic_origin(cls), [])
    return next(filter(None, map(lacking_kinds, items_of(value))), [])
