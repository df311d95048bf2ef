"""Canonical text for cache keys: values that a function can tell apart get different texts.

The text has the types (a function may treat 1, True and "1" differently), the order of dicts, and
all attributes of an object, whether or not they are declared as fields. It is the same in every
process. An object whose state cannot be read, such as a connection, is *opaque*: the text has only
its type, and the user of the description decides what follows from that.
"""

import re
import sys
from collections import OrderedDict, deque
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from logging import Logger, LoggerAdapter
from numbers import Number
from pathlib import PurePath
from types import MappingProxyType, MemberDescriptorType
from typing import Any, Final, get_origin
from uuid import UUID, uuid4
from weakref import WeakKeyDictionary
from zoneinfo import ZoneInfo

from kvstore.values.typed.arrays import array_form, array_refusal, is_ndarray
from kvstore.values.typed.classes import DICTS, current_names, is_record

_PLAIN: Final = frozenset({type(None), bool, float, str, bytes})

_EXACT_TEXTS: Final[dict[type, Any]] = {
    str: str.__repr__,
    bytes: bytes.hex,
    bytearray: bytearray.hex,
    int: hex,
    float: float.hex,
    Decimal: Decimal.__str__,
    datetime: datetime.isoformat,
    date: date.isoformat,
    time: time.isoformat,
    UUID: UUID.__str__,
    PurePath: PurePath.__str__,
}
"""Exact formatter for each scalar type: the base class's, as a subclass may round or hide text."""

_MODULES_WITH_CACHES: Final = ("pathlib", "uuid", "ipaddress")
"""Modules whose classes' ``__slots__`` are ignored: they add nothing, and some are lazy caches."""

_NOT_STATE: Final = ("__dict__", "__weakref__", "_attrs_cached_hash")

_LOCK_MODULES: Final = ("_thread", "threading", "asyncio.locks", "multiprocessing.synchronize")

_DEEP: Final = 8
_DEEP_REPEATS_MAX: Final = 2_000
"""Limit on references that are followed repeatedly while a value is described.

An object is described once for each path to it, and a graph can have exponentially many paths. The
limit applies only below the depth `_DEEP`, because repeats are ordinary near the top, as in ``[row]
* 10_000``.
"""

_local_classes: Final[WeakKeyDictionary[type, str]] = WeakKeyDictionary()
_local_class_names: Final[set[str]] = set()


class Description:
    """Converts values to a canonical text, from which cache keys are hashed.

    It also collects the "opaque" objects that it meets: those whose state cannot be read.
    """

    def __init__(self) -> None:
        self.opaque: list[Any] = []
        self.opaque_in_attributes: list[Any] = []
        """Opaque objects in attributes that are not declared as fields. Not in `opaque`."""
        self._parents: list[int] = []
        self._deep_references: dict[tuple[int, int], Any] = {}
        self._deep_repeats = 0

    def of(self, value: Any) -> str:
        """Return a text for use in cache keys that describes a value's types and contents.

        Raises:
            RecursionError: the value is nested too deeply, or refers to the same nested objects so
                often that describing it would take too long.
        """
        if type(value) in _PLAIN:
            return repr(value)
        if type(value) is int:
            return hex(value)
        if id(value) in self._parents:
            return f"parent({self._parents.index(id(value))})"
        if len(self._parents) > _DEEP:
            self._count_repeat(value)
        self._parents.append(id(value))
        parts = self._parts(value)
        self._parents.pop()
        return f"{class_name(type(value))}({','.join(parts)})"

    def _count_repeat(self, value: Any) -> None:
        reference = self._parents[-1], id(value)
        if reference in self._deep_references:
            self._deep_repeats += 1
        self._deep_references[reference] = value  # keeps its id from being reused
        if self._deep_repeats > _DEEP_REPEATS_MAX:
            raise RecursionError("too many objects refer to each other")

    def _parts(self, value: Any) -> list[str]:
        if isinstance(value, Enum):
            is_member = type(value).__members__.get(value.name) is value
            return [value.name] if is_member else [repr(value.name), self._of_extra(value.value)]
        if isinstance(value, type):
            return [class_name(value)]
        if get_origin(value) is not None or _is_address(value):
            return [repr(str(value))]
        if type(value) is timezone or (type(value) is ZoneInfo and value.key):
            return [repr(value)]
        if isinstance(value, re.Pattern):
            return [repr(value.pattern), str(value.flags)]
        contents = self._contents(value)
        fields = _fields(value)
        if contents is None and fields is None:
            self.opaque.append(value)
            return []
        if contents is not None or fields is None:  # the fields of a collection count as attributes
            fields = {}
        extras = sorted(item for item in attributes(value).items() if item[0] not in fields)
        return [
            *(contents or ()),
            *(f"{name}={self.of(field)}" for name, field in fields.items()),
            *(f"{name!r}={self._of_extra(extra)}" for name, extra in extras),
        ]

    def _contents(self, value: Any) -> list[str] | None:
        """Describe the data in a value for a cache key, as a list of strings.

        A collection is described item by item. Return None if the value is neither a collection nor
        a known scalar type, such as a number or a date.
        """
        if isinstance(value, (*DICTS, MappingProxyType)):
            # The `items` of a multi-dict have only one value for each name.
            is_multi = isinstance(value, dict) and not isinstance(value, OrderedDict)
            items = list(dict.items(value) if is_multi else value.items())  # type: ignore[arg-type, attr-defined]
            return [f"{self.of(key)}:{self.of(item)}" for key, item in items]
        if isinstance(value, set | frozenset):
            return sorted(map(self.of, value))
        for base in (list, tuple, deque):
            if isinstance(value, base):
                items = list(base.__iter__(value))  # type: ignore[arg-type]
                return [*map(self.of, items), repr(getattr(value, "maxlen", None))]
        texts = [text(value) for base, text in _EXACT_TEXTS.items() if isinstance(value, base)]
        if isinstance(value, Number | date | timedelta | range):
            texts.append(str(value))  # has the nanoseconds of pandas
        if isinstance(value, datetime | time):
            zone = str(value.tzinfo)
            if " at 0x" in zone:
                self.opaque_in_attributes.append(value.tzinfo)
            texts += [class_name(type(value.tzinfo)), zone, str(value.fold)]
        return [*map(repr, texts)] or None

    def _of_extra(self, value: Any) -> str:
        known = len(self.opaque)
        text = self.of(value)
        self.opaque_in_attributes += self.opaque[known:]
        del self.opaque[known:]
        return text

    @property
    def all_opaque(self) -> list[Any]:
        """All objects found so far whose contents cannot be hashed, such as connections.

        This joins the two lists `opaque` and `opaque_in_attributes`.
        """
        return self.opaque + self.opaque_in_attributes


class CallDescription(Description):
    """Describes arguments and results. A logger counts as its name, and a lock as its type."""

    def _parts(self, value: Any) -> list[str]:
        if isinstance(value, Logger):
            return [repr(value.name)]
        if isinstance(value, LoggerAdapter):
            return [self.of(attributes(value))]
        if type(value).__module__ in _LOCK_MODULES and hasattr(value, "acquire"):
            return []
        return super()._parts(value)


class _ResultDescription(CallDescription):
    """Also describes NumPy arrays. In a key they stay opaque: each call would have to hash them."""

    def _parts(self, value: Any) -> list[str]:
        if is_ndarray(value) and not array_refusal(value):
            return [self.of(array_form(value))]
        return super()._parts(value)


def is_same(one: object, other: object) -> bool:
    """Return whether two values have the same types and contents, at every depth.

    Objects whose state cannot be read are compared with ``==``. The `is_same` of typed values does
    not fit here: it ignores time zones, exact classes and undeclared attributes.
    """
    first = _ResultDescription()
    second = _ResultDescription()
    return first.of(one) == second.of(other) and first.all_opaque == second.all_opaque


def full_name(named: Any) -> str:
    """Return ``module.name`` of a function or class, with a script's name for ``__main__``."""
    module = named.__module__
    if module in ("__main__", "__mp_main__"):
        main = sys.modules[module]
        spec = getattr(main, "__spec__", None)
        file = getattr(main, "__file__", "__main__")
        module = PurePath(file).stem if spec is None else spec.name
    return f"{module}.{named.__qualname__}"


def class_name(kind: type) -> str:
    """Return the name that stands for a class in cache keys, normally ``module.name``.

    A function that defines a class creates a new class of the same name on each call. Such classes
    must not share cached results. So the first one seen in this process keeps the plain name, and
    each later one gets a random suffix.
    """
    name = full_name(kind)
    if "<locals>" not in name:
        return name
    if kind not in _local_classes:
        suffix = uuid4().hex if name in _local_class_names else ""
        _local_classes.setdefault(kind, name + suffix)
        _local_class_names.add(name)
    return _local_classes[kind]


def attributes(value: Any) -> dict[str, Any]:
    """Return an object's attributes by name, from both its ``__dict__`` and its ``__slots__``."""
    found = dict(getattr(value, "__dict__", ()))
    for name, slot in _slots(type(value).__mro__):
        with suppress(AttributeError):  # the slot is empty
            found.setdefault(name, slot.__get__(value))
    row = found.get("_sa_instance_state")
    if row is not None and not (row.unloaded or row.mapper.relationships):
        del found["_sa_instance_state"]  # SQLAlchemy has nothing more to load for this row
    return {name: each for name, each in found.items() if name not in _NOT_STATE}


@lru_cache(maxsize=256)
def _slots(classes: tuple[type, ...]) -> list[tuple[str, MemberDescriptorType]]:
    return [
        (name, slot)
        for base in classes
        if base.__module__.partition(".")[0] not in _MODULES_WITH_CACHES
        for name, slot in list(vars(base).items())
        if type(slot) is MemberDescriptorType
    ]


def _fields(value: Any) -> dict[str, Any] | None:
    if not is_record(type(value)):
        return None
    names = current_names(type(value))
    if hasattr(type(value), "model_fields_set"):  # `getattr` would warn of deprecated fields
        declared = {name: vars(value)[name] for name in names if name in vars(value)}
        others = ("__pydantic_extra__", "__pydantic_private__")
        return declared | {name: getattr(value, name, None) for name in others}
    return {name: getattr(value, name) for name in names if hasattr(value, name)}


def _is_address(value: Any) -> bool:
    """Whether a value is an IP address or a Pydantic URL, which `str` describes completely."""
    package = type(value).__module__.partition(".")[0]
    is_url = package in ("pydantic", "pydantic_core") and hasattr(value, "unicode_string")
    return is_url or package == "ipaddress"
