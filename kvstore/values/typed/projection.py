"""Compares a value with a stored form that was written before its classes gained or lost fields.

A read needs no correction if the value would be written as the stored bytes. After a change of the
class that is never so, and checking field by field costs ten times as much. So the value's form is
first *projected*: each record gets the fields of its stored map, in the same order. This follows
the annotation, because a new key in an ordinary dict is a change, and a new field is not.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache, partial
from typing import Any, get_args

import msgspec

from kvstore.values.typed.classes import (
    bare,
    class_of,
    fields_of,
    is_array,
    is_record,
    is_root_model,
    is_union,
    known_names,
    tags_of,
    walk,
)
from kvstore.values.typed.comparing import encoded
from kvstore.values.typed.errors import MISFITS

Projection = Callable[[Any, Any], Any]
"""Takes the plain forms of a value and of what was stored, and returns the first one projected.

It raises one of `MISFITS` if their shapes differ.
"""


def is_unchanged(value: Any, packed: bytes, project: Projection | None) -> bool:
    """Return whether a quick comparison proves that all stored fields have their values."""
    form = encoded(value)
    if form is None or form == packed or project is None:
        return form == packed
    decode = msgspec.msgpack.decode  # faster than `unpack`
    try:
        return encoded(project(decode(form), decode(packed))) == packed
    except (*MISFITS, msgspec.DecodeError):
        return False


def projection(kind: Any) -> Projection | None:
    """Return the projection for an annotation; None if its forms are compared as they are."""
    kind = bare(kind)
    cls = class_of(kind)
    arguments = get_args(kind)
    if not any(map(is_record, walk(kind))):
        return None
    if is_union(kind):
        return _of_union([bare(member) for member in arguments if member is not type(None)])
    if is_root_model(cls):
        return projection(fields_of(kind)[0].kind)
    if _is_stored_as_map(kind):
        return _Record(kind).project
    if cls in (list, Sequence) or (cls is tuple and ... in arguments):
        return partial(_project_list, _lazy(arguments[0]))
    if cls in (dict, Mapping):
        return partial(_project_dict, _lazy(arguments[1]))
    return None


def _lazy(kind: Any) -> Callable[[], Projection]:
    """Build a projection on first use, so that types can be recursive."""
    return cache(lambda: projection(kind) or (lambda form, _: form))


def _is_stored_as_map(kind: Any) -> bool:
    return is_record(kind) and not is_root_model(kind) and not is_array(class_of(kind))


def _project_list(item: Callable[[], Projection], form: Any, stored: Any) -> Any:
    return [*map(item(), form, stored)] if len(form) == len(stored) else form


def _project_dict(item: Callable[[], Projection], form: Any, stored: Any) -> Any:
    return dict(zip(form, map(item(), form.values(), stored.values()), strict=True))


class _Record:
    """The fields of a record class that is stored as a map."""

    def __init__(self, kind: Any) -> None:
        kinds = {field.stored_name: field.kind for field in fields_of(kind)}
        self._names = frozenset(kinds)
        self._nested = [(n, _lazy(k)) for n, k in kinds.items() if any(map(is_record, walk(k)))]
        self._keys = {key: name for key, name in known_names(kind).items() if name in kinds}
        self._tags = [*tags_of(kind).items()]

    def project(self, form: Any, stored: Any) -> Any:
        keys = self._keys
        projected = {
            key: form[keys[key]] if key in keys else form.get(key, item)
            for key, item in stored.items()
        }
        for name, nested in self._nested:
            if name in stored:
                projected[name] = nested()(form[name], stored[name])
        return projected

    def may_have_written(self, form: Any) -> bool:
        for name, choices in self._tags:
            if form.get(name) not in choices:
                return False
        return bool(form.keys() >= self._names)


def _of_union(members: list[Any]) -> Projection | None:
    if len(members) == 1:
        present = _lazy(members[0])
        return lambda form, stored: None if form is None else present()(form, stored)
    members = [member for member in members if member not in (str, int, float, bool)]
    if not all(map(_is_stored_as_map, members)):
        return None
    return partial(_project_member, [*map(_Record, members)])


def _project_member(members: list[_Record], form: Any, stored: Any) -> Any:
    """Project a union's value, unless another member may match the stored form better."""
    if type(form) is not dict:
        return form
    both = form | stored
    writers = [member for member in members if member.may_have_written(both)]
    return writers[0].project(form, stored) if len(writers) == 1 else form
