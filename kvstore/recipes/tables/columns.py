"""The fields that are a table's key or part of an index: their types, and how a class reads them.

An index holds values as they are stored, but callers see them as their class reads them. A column
refuses whatever would make the two differ, because a lookup could then miss a record.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from functools import cache
from hashlib import blake2b
from inspect import unwrap
from types import CodeType, NoneType
from typing import Annotated, Any, Final, Literal, NamedTuple, Union, get_args, get_origin
from uuid import UUID

from kvstore.client.lowlevel import converter
from kvstore.errors import BadRequest, WrongType
from kvstore.recipes.tables.indexes import NONE, encode, encode_decimal, stored_form
from kvstore.values.codec import pack_value, unpack_value
from kvstore.values.typed.classes import (
    bare,
    class_of,
    fields_of,
    is_pydantic,
    is_union,
    walk,
)

_ID_TYPES: Final = frozenset({str, int, UUID, date, datetime, NoneType})
_INDEXED_TYPES: Final = _ID_TYPES | {float, bool, Decimal}
_TYPE_NAMED: Final = {kind.__name__: kind for kind in _INDEXED_TYPES}

_KEY_ROLE: Final = "the key: use text, an integer, a UUID, an enum, a date or an aware datetime"
_INDEX_ROLE: Final = (
    "indexed: use text, a number, a boolean, a UUID, an enum, a date or an aware datetime"
)

_PYDANTIC_TYPES: Final = {
    "EmailStr": str,
    "AwareDatetime": datetime,
    "PastDatetime": datetime,
    "PastDate": date,
}
"""Pydantic's classes that only add a constraint to another type."""

_EXPIRING_TYPES: Final = {"FutureDatetime": "AwareDatetime", "FutureDate": "date"}
"""Pydantic's types that time alone makes invalid, each with the type to use instead."""

_TEXT_OPTIONS: Final = ("to_lower", "to_upper", "strip_whitespace")
"""Pydantic's options that change text. In a model's configuration, they begin with ``str_``."""

_HOOKS: Final = ("__post_init__", "__attrs_post_init__", "model_post_init")


class Column(NamedTuple):
    """A field that is the table's key, or part of an index."""

    name: str
    stored_name: str
    default: str
    """Its constant default, or else None, in encoded form."""
    types: tuple[Any, ...]
    """The members of its annotation, without constraints and validators."""
    convert: Callable[[Any, str], Any]

    @property
    def type_names(self) -> list[str]:
        """The types of its values, for `Definition.types`."""
        return sorted({each.__name__ for member in self.types for each in _value_types(member)})

    def encode(self, value: Any) -> str:
        """Return a value of this field as it is in the key of an entry."""
        return encode_decimal(value) if Decimal in self.types else encode(value)

    def argument(self, value: Any) -> Any:
        """Check a value to look up, so that "7" raises an error instead of missing 7."""
        if type(value) in self.types:
            return value
        try:
            return self.convert(unpack_value(pack_value(stored_form(value))), self.name)
        except BadRequest:
            raise WrongType(
                f"the field `{self.name}` cannot be {value!r:.60}: convert the argument to the"
                " field's type"
            ) from None

    def check_read(self, plain: dict[str, Any], read: Any) -> None:
        """Raise `BadRequest` unless this field of a stored map is indexed as the value `read`."""
        if self.stored_name not in plain:
            is_same = self.encode(read) == self.default
        else:
            stored = plain[self.stored_name]
            is_same = read is stored or self.encode(read) == self.encode(stored)
        if not is_same:
            raise WrongType(
                f"`{self.name}` is not stored as its class reads it: store the value that is read,"
                " for example with `migrate`"
            )

    def check_type(self, plain: dict[str, Any]) -> None:
        """Like `check_read`, but without a class: the value is read by the field's type alone."""
        if self.stored_name not in plain and self.default != NONE:
            return
        stored = plain.get(self.stored_name)
        with suppress(BadRequest):
            if self.encode(self.convert(stored, self.name)) == self.encode(stored):
                return
        wanted = " or ".join(self.type_names).replace("NoneType", "None")
        raise WrongType(f"`{self.name}` must be of the type {wanted}, and is {stored!r:.60}")


def key_column(kind: Any, name: str) -> Column:
    """Return the column of a class's id; raise `BadRequest` if the field cannot be one."""
    return _column(kind, name, _ID_TYPES, _KEY_ROLE)


def indexed_column(kind: Any, name: str) -> Column:
    """Return a column of a class's index; raise `BadRequest` if the field cannot be one."""
    return _column(kind, name, _INDEXED_TYPES, _INDEX_ROLE)


@cache
def stored_column(name: str, default: str, type_names: tuple[str, ...]) -> Column:
    """Return a column as the definition describes it."""
    types = tuple(_TYPE_NAMED[each] for each in type_names)
    return Column(name, name, default, types, converter_of(Union[types]))  # noqa: UP007


def converter_of(kind: Any) -> Callable[[Any, str], Any]:
    """Return the function that converts the stored value of a key to this type."""
    convert = converter(kind)
    assert convert is not None
    return convert


def refuse_expiring_types(kind: Any) -> None:
    """Raise `BadRequest` if a record that is valid today could be invalid tomorrow."""
    for part in _annotations_in(kind):
        if str(getattr(part, "__module__", "")).startswith("pydantic."):
            name = getattr(part, "__name__", type(part).__name__)
            if name in _EXPIRING_TYPES:
                raise BadRequest(
                    f"{class_of(kind).__name__} has a {name}, so its records could not be read once"
                    f" that time has passed: use {_EXPIRING_TYPES[name]}, and check the time in a"
                    " separate class for input"
                )


def fingerprint(kind: Any, columns: Iterable[Column]) -> str:
    """Return a short text that changes if a class may have begun to read these fields differently.

    It covers their types and the code of the validators, but not of the functions that these call.
    It is equal in all processes that run the same code on the same version of Python.
    """
    cls = class_of(kind)
    parts = []
    for column in columns:
        parts += [column.type_names, sorted(map(_described, _validators(kind, column.name)))]
    hooks = (*_HOOKS, "__init__") if getattr(cls, "__pydantic_custom_init__", False) else _HOOKS
    bases = [vars(base) for base in cls.__mro__ if base.__module__ != "pydantic.main"]
    parts.append([_described(base[hook]) for base in bases for hook in hooks if hook in base])
    return blake2b(repr(parts).encode(), digest_size=6).hexdigest()


def _validators(kind: Any, name: str) -> Iterator[Any]:
    """Yield whatever may change the value of a field when it is read."""
    cls = class_of(kind)
    annotation = next(field.kind for field in fields_of(kind) if field.name == name)
    for part in walk(annotation):
        if get_origin(part) is Annotated:
            yield from get_args(part)[1:]
        elif getattr(part, "__name__", "") in _PYDANTIC_TYPES:
            yield part.__name__
    yield from (one.validator for one in getattr(cls, "__attrs_attrs__", ()) if one.validator)
    if isinstance(attribute := getattr(cls, name, None), property):
        yield from (attribute.fget, attribute.fset)
    if is_pydantic(cls):
        config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", {})
        yield from (option for option in _TEXT_OPTIONS if config.get(f"str_{option}"))
        yield from cls.__pydantic_fields__[name].metadata
        decorators = cls.__pydantic_decorators__
        yield from (*decorators.model_validators.values(), *decorators.root_validators.values())
        for each in (*decorators.field_validators.values(), *decorators.validators.values()):
            if {name, "*"} & {*each.info.fields}:
                yield each


def _described(validator: Any) -> str:
    """Describe a function or a constraint, without values that may differ between processes."""
    if isinstance(validator, str):
        return validator
    function = unwrap(
        getattr(validator, "func", None) or getattr(validator, "validator", validator)
    )
    name = getattr(function, "__name__", type(function).__name__)
    options = [option for option in _TEXT_OPTIONS if getattr(validator, option, False) is True]
    return repr([name, options, _content(getattr(function, "__code__", None))])


def _content(part: Any) -> Any:
    """Return compiled code or a constant without its addresses, line numbers and order of sets."""
    if isinstance(part, CodeType):
        return part.co_code, part.co_names, [*map(_content, part.co_consts)]
    return sorted(map(repr, part)) if isinstance(part, frozenset) else part


def _annotations_in(kind: Any) -> Iterator[Any]:
    """Yield all types in a class, at any depth, and the constraints on them."""
    for part in walk(kind):
        yield part
        if get_origin(part) is Annotated:
            yield from get_args(part)[1:]
        elif is_pydantic(part):
            for info in part.__pydantic_fields__.values():
                yield from info.metadata


def _column(kind: Any, name: str, allowed: frozenset[Any], role: str) -> Column:
    cls = class_of(kind)
    fields = {field.name: field for field in fields_of(kind)}
    if name not in fields:
        raise BadRequest(f"{cls.__name__} has no stored field {name!r}; it has {', '.join(fields)}")
    field = fields[name]
    members = _members(field.kind)
    types = {each for member in members for each in _value_types(member)}
    is_mixed_decimal = Decimal in types and not {Decimal, NoneType}.issuperset(members)
    if is_mixed_decimal or not allowed.issuperset(types):
        raise BadRequest(
            f"{cls.__name__}.{name} has the type {field.kind!r:.80}, so it cannot be {role}"
        )
    column = Column(name, field.stored_name, NONE, members, converter_of(Union[members]))  # noqa: UP007
    with suppress(BadRequest):  # such as `msgspec.UNSET`
        column = column._replace(default=column.encode(field.constant))
    return column


def _members(kind: Any) -> tuple[Any, ...]:
    kind = bare(kind)
    if is_union(kind):
        return tuple(each for member in get_args(kind) for each in _members(member))
    if isinstance(kind, type) and kind.__module__.startswith("pydantic."):
        return (_PYDANTIC_TYPES.get(kind.__name__, kind),)
    return (kind,)


def _value_types(member: Any) -> list[Any]:
    """Return the types of an enum's or a `Literal`'s values, or else the annotation itself."""
    if isinstance(member, type) and issubclass(member, Enum):
        return [type(stored_form(value)) for value in member.__members__.values()]
    if get_origin(member) is Literal:
        return [type(stored_form(value)) for value in get_args(member)]
    return [member]
