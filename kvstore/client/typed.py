"""Typed values: what ``type=`` does to a value that was read.

The store holds plain values only (`kvstore.values`), and nothing in them names a class. The caller
says which type it expects, and the value is checked against it and converted. msgspec does that,
or Pydantic for its own classes. Pydantic is imported only when one of them is named.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache, partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, get_args, get_origin

import msgspec
from msgspec.inspect import DataclassType, type_info

from kvstore.client.outcomes import Entry, Key, LargeValue, shown
from kvstore.client.scanning import UNREADABLE_MAX
from kvstore.errors import BadRequest, KVError, PartialFailure, WrongType
from kvstore.values import is_pydantic

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvstore.client.exchange import Flow
    from kvstore.client.scanning import Pairs, ScanPage

Converter = Callable[[Any, Key], Any]
"""Converts the value of a key, or raises `WrongType`."""

MISSING: Final = object()
"""Stands for the value of a key that does not exist, because None is a value."""

UNTYPED: Final[Any] = None
"""The default of ``type=``. From a plain None, pyright would conclude that all values are None."""

_REASON_CHARACTERS_MAX: Final = 300

_PYDANTIC_PACKAGES: Final = ("pydantic", "pydantic_core", "annotated_types")


def converter(kind: Any) -> Converter | None:
    """Return the converter for a ``type=`` argument; None if there is no type.

    Raises:
        BadRequest: it is not a type that values can be converted to.
    """
    if kind is None:
        return None
    try:
        return _converter(kind)
    except TypeError:  # the cache cannot hash it
        return _Converter(kind)


class _Converter:
    """The `Converter` for one type."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._name = name = kind.__name__ if isinstance(kind, type) else f"{kind!r:.80}"
        if not (isinstance(kind, type) or get_origin(kind) or _is_alias(kind)):
            raise BadRequest(f"type is a class or an annotation such as list[int], not {name}")
        try:
            self._validate = _validator(kind)
        except (TypeError, NameError, RuntimeError) as error:
            raise BadRequest(f"values cannot be read as {name}: {error!s:.300}") from None

    def __reduce__(self) -> tuple[Any, ...]:
        return converter, (self._kind,)

    def __call__(self, value: Any, key: Key) -> Any:
        if type(value) is LargeValue and self._kind in (bytes, bytes | None, object, Any):
            return value
        try:
            return self._validate(value)
        except (ValueError, msgspec.ValidationError) as error:
            raise WrongType(
                f"key {shown(key)}: the value does not fit {self._name}: {_reason(error)}; "
                "read it without type= to see it"
            ) from None


_converter = lru_cache(256)(_Converter)


def _is_alias(kind: Any) -> bool:
    """Whether this was made by `typing.NewType` or by a ``type`` statement."""
    return hasattr(kind, "__supertype__") or hasattr(kind, "__value__")


def _validator(kind: Any) -> Callable[[Any], Any]:
    """Return a function that converts a plain value, or raises the error of its library."""
    if _names_pydantic(kind):
        adapter = import_module("pydantic").TypeAdapter(kind)
        adapter.rebuild()  # refuses a class whose annotations are not all defined
        # Fields are stored by their names, but Pydantic looks for their aliases first.
        by_alias = False if _has_ambiguous_alias(adapter.core_schema) else None
        # Not strict, because a UUID or a date is stored as text.
        return partial(adapter.validate_python, strict=False, by_name=True, by_alias=by_alias)
    msgspec.msgpack.Decoder(kind)  # refuses a type that msgspec does not support
    _refuse_collections_with_fields(type_info(kind), set())
    # Without `builtin_types`, text would pass for bytes in base64.
    return partial(msgspec.convert, type=kind, dec_hook=_field, builtin_types=(bytes, bytearray))


def _refuse_collections_with_fields(info: Any, seen: set[int]) -> None:
    """Refuse a dataclass that is also a dict or a set: msgspec's instances of it crash Python."""
    if not isinstance(info, msgspec.Struct | tuple) or id(info) in seen:
        return
    seen.add(id(info))
    if isinstance(info, DataclassType) and issubclass(get_origin(info.cls) or info.cls, dict | set):
        raise TypeError(f"{info.cls.__name__} has fields and is a dict or a set too")
    for part in info if isinstance(info, tuple) else msgspec.structs.astuple(info):
        _refuse_collections_with_fields(part, seen)


def _names_pydantic(kind: Any, aliases: tuple[Any, ...] = ()) -> bool:
    """Whether an annotation has a class or a constraint that only Pydantic understands."""
    if not isinstance(kind, type) and hasattr(kind, "__value__") and not get_args(kind):
        return kind not in aliases and _names_pydantic(kind.__value__, (*aliases, kind))
    package = str(getattr(kind, "__module__", "")).partition(".")[0]
    return (
        is_pydantic(kind)
        or (package in _PYDANTIC_PACKAGES and "pydantic" in sys.modules)
        or any(_names_pydantic(part, aliases) for part in get_args(kind))
    )


def _has_ambiguous_alias(schema: Any) -> bool:
    """Whether in a schema of Pydantic the alias of a field is the name of another one."""
    if isinstance(schema, list | tuple):
        return any(map(_has_ambiguous_alias, schema))
    if not isinstance(schema, dict):
        return False
    if schema.get("type") in ("model-fields", "typed-dict", "dataclass-args"):
        fields = schema["fields"]
        named = fields if isinstance(fields, dict) else {field["name"]: field for field in fields}
        for name, field in named.items():
            alias = field.get("validation_alias", name)
            choices = alias if alias and isinstance(alias[0], list) else [alias]
            firsts = {path if isinstance(path, str) else path[0] for path in choices}
            if (firsts - {name}) & named.keys():
                return True
    return _has_ambiguous_alias([*schema.values()])


_field_validator = lru_cache(256)(_validator)


def _field(kind: Any, value: Any) -> Any:
    """Convert a field whose class msgspec does not know; msgspec checks the class of the result."""
    if not is_pydantic(kind):
        return value
    try:
        return _field_validator(kind)(value)
    except ValueError as error:
        raise ValueError(_reason(error)) from None


def _reason(error: Any) -> str:
    """Say which field does not fit, and why. Pydantic's own text would quote the value."""
    reason = str(error)
    if hasattr(error, "errors"):
        first = error.errors()[0]
        reason = f"{first['msg']} - at `{'.'.join(map(str, ('$', *first['loc'])))}`"
    half = _REASON_CHARACTERS_MAX // 2
    return reason if len(reason) <= 2 * half else f"{reason[:half]}...{reason[-half:]}"


def typed_entry(entry: Entry, key: Key, convert: Converter) -> Entry:
    """Return an entry with its value converted."""
    return replace(entry, value=convert(entry.value, key))


def typed_page(page: ScanPage, convert: Converter, *, partial: bool) -> ScanPage:
    """Return a page with its values converted. A partial one has the misfits in ``errors``."""
    entries, errors = {}, dict(page.errors)
    for key, entry in zip(page.keys, page.entries, strict=False):
        try:
            entries[key] = typed_entry(entry, key, convert)
        except WrongType as error:
            if not partial:
                raise
            errors[key] = error
    keys = [key for key in page.keys if key not in errors]
    return page._replace(keys=keys, entries=[*entries.values()], errors=errors)


def typed_pairs(pairs: Pairs, kind: Any) -> Pairs | TypedPairs:
    """Return the pairs of a scan as its ``type=`` argument asks for."""
    convert = converter(kind)
    return pairs if convert is None else TypedPairs(pairs, convert)


class TypedPairs:
    """The pairs of a scan with their values converted. An error at the end names the misfits."""

    def __init__(self, pairs: Pairs, convert: Converter) -> None:
        self._pairs = pairs
        self._convert = convert
        self._errors: dict[Key, KVError] = {}

    @property
    def ended(self) -> bool:
        """Whether nothing is left to return or to raise."""
        return self._pairs.ended and not self._errors

    def next_pairs(self, deadline: float) -> Flow[Iterable[tuple[Key, Any]]]:
        """Return more pairs; see `Pairs.next_pairs`."""
        if self._pairs.ended or len(self._errors) >= UNREADABLE_MAX:
            others = "the others were handed out" if self._pairs.ended else "the scan ended early"
            raise PartialFailure(
                f"the values of {len(self._errors):,} keys do not fit the type, {others}; "
                f"`errors` has each, the first is {next(iter(self._errors.values()))}",
                self._errors,
            )
        try:
            pairs = yield from self._pairs.next_pairs(deadline)
        except PartialFailure as failure:
            failure.errors |= self._errors
            raise
        converted = []
        for key, found in pairs:
            try:
                if type(found) is Entry:
                    converted.append((key, typed_entry(found, key, self._convert)))
                else:
                    converted.append((key, self._convert(found, key)))
            except WrongType as error:
                self._errors[key] = WrongType(str(error))  # its traceback holds the whole page
        return converted
