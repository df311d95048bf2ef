"""Finds the stored fields that Pydantic validators use, such as the former name of a field.

Such a field is not unknown: writing it back would repeat the migration. A validator uses a field if
it looks it up by name, or goes through all keys and does not pass it on. Both are observed while
the real old value is read.
"""

from contextlib import suppress
from copy import deepcopy
from typing import Any, NoReturn, Self

from kvstore.values.typed.classes import class_cache, has_record_hooks, is_pydantic
from kvstore.values.typed.comparing import pack, unpack
from kvstore.values.typed.errors import MISFITS, Reader
from kvstore.values.typed.libraries import model_reader, pydantic_reader


class _Key(str):
    """A key of a stored map that notices whether a validator asks for it by name."""

    is_used = False
    __hash__ = str.__hash__

    def __eq__(self, other: object) -> bool:
        is_equal = str.__eq__(self, other) is True
        self.is_used = self.is_used or is_equal
        return is_equal

    def __deepcopy__(self, _: Any) -> Self:
        return self


class _Map(dict[Any, Any]):
    """A stored map that notices whether a validator goes through its keys."""

    is_listed = False

    def __iter__(self) -> Any:
        return iter(self.keys())

    def keys(self) -> Any:
        self.is_listed = True
        return super().keys()

    def items(self) -> Any:
        self.is_listed = True
        return super().items()


def with_lookups(kind: Any, stored: Any) -> Any:
    """Return a copy of a stored form whose keys know whether reading it as ``kind`` uses them."""
    watched = _watched(stored)
    with suppress(*MISFITS):  # a custom `__init__` makes Pydantic insist on aliases
        model_reader(kind)(deepcopy(watched))
    return watched


def _watched(form: Any) -> Any:
    if type(form) is dict:
        return {_Key(k) if isinstance(k, str) else k: _watched(item) for k, item in form.items()}
    return [*map(_watched, form)] if type(form) is list else form


def unused(kind: Any, stored: dict[Any, Any], keys: list[Any]) -> list[Any]:
    """Return those of the ``keys`` of a record that no validator looks up or removes."""
    keys = [key for key in keys if not getattr(key, "is_used", False)]
    if keys and is_pydantic(kind) and has_record_hooks(kind):
        given = _Map(unpack(pack(stored)))
        try:
            _reader_until_fields(kind)(given)
        except _FieldsReached as reached:
            if given.is_listed or getattr(kind, "__pydantic_custom_init__", False):
                return [key for key in keys if key in reached.args[0]]
        except MISFITS:
            pass  # an outer validator converts this record
    return keys


class _FieldsReached(Exception):
    """Ends a read, with the map that the validators of the whole record have passed on."""


class _UntilFields:
    """The `schemas.Corrections` for a read that ends before the fields of its record."""

    def arguments(self, _: type, stored: dict[str, Any], /) -> dict[str, Any]:
        return stored

    def correction(self, _: type, /) -> None:
        return None

    def before_fields(self, passed_on: Any, /) -> NoReturn:
        raise _FieldsReached(passed_on)


@class_cache
def _reader_until_fields(kind: Any) -> Reader:
    return pydantic_reader(kind, _UntilFields())
