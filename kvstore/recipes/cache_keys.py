"""The key under which the result of a call is cached. It is the same in every process."""

from __future__ import annotations

import dataclasses
import sys
from collections import OrderedDict
from datetime import date, time, timedelta
from enum import Enum
from hashlib import blake2b
from numbers import Number
from pathlib import PurePath
from types import MappingProxyType
from typing import Any
from uuid import UUID

from kvstore.errors import BadRequest
from kvstore.values import is_pydantic


def cache_key(name: str, arguments: object) -> str:
    """Return the key for a call of a function.

    Raises:
        BadRequest: an argument has no value that other processes would know it by.
    """
    text = _described(arguments, name).encode("utf-8", "surrogatepass")
    return f"cache:{name}:{blake2b(text, digest_size=16).hexdigest()}"


def is_same(one: object, other: object) -> bool:
    """Whether two values have the same types and contents, so that no function tells them apart."""
    try:
        return _described(one, "") == _described(other, "")
    except BadRequest:
        return False


def full_name(named: Any) -> str:
    """Return the module and the name of a function or class; a script counts as its module."""
    module = named.__module__
    if module in ("__main__", "__mp_main__"):
        main = sys.modules[module]
        spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", "__main__")
        module = PurePath(file).stem if spec is None else spec.name
    return f"{module}.{named.__qualname__}"


def _described(value: Any, function: str) -> str:
    """Write a value with its types, because a function may treat 1, True and "1" differently."""
    parts: list[str]
    if isinstance(value, str):
        parts = [str.__repr__(value)]  # a subclass may hide its text
    elif value is None or isinstance(value, bytes | bytearray):
        parts = [repr(value)]
    elif isinstance(value, Enum):
        parts = [value.name or repr(value.value)]  # a combination of flags may have no name
    elif isinstance(value, Number | date | time | timedelta | UUID | PurePath | range):
        parts = [repr(str(value)), str(getattr(value, "tzinfo", ""))]
    elif isinstance(value, type):
        parts = [full_name(value)]
    elif isinstance(value, list | tuple):
        parts = [_described(item, function) for item in value]
    elif isinstance(value, OrderedDict):
        parts = [_described(pair, function) for pair in value.items()]
    elif isinstance(value, set | frozenset):
        parts = sorted(_described(item, function) for item in value)
    else:
        parts = sorted(_described(pair, function) for pair in _pairs(value, function))
    return f"{full_name(type(value))}({','.join(parts)})"


def _pairs(value: Any, function: str) -> list[tuple[Any, Any]]:
    """Return the items of a dict, or the fields of a typed value."""
    if isinstance(value, dict):
        return list(dict.items(value))  # the `items` of a multi-dict have one value for each name
    if isinstance(value, MappingProxyType):
        return list(value.items())
    if dataclasses.is_dataclass(value):
        names = [field.name for field in dataclasses.fields(value)]
    elif is_pydantic(type(value)):
        return [*value, *(value.__pydantic_private__ or {}).items()]
    elif hasattr(value, "__attrs_attrs__"):
        names = [field.name for field in value.__attrs_attrs__]
    elif hasattr(value, "__struct_fields__"):
        names = value.__struct_fields__
    else:
        raise BadRequest(
            f"calls of {function} cannot be told apart by an argument of the type "
            f"{type(value).__name__}: give `cached` a function that returns what matters of the "
            "arguments, such as key=lambda self, day: day"
        )
    return [(name, getattr(value, name, None)) for name in names]
