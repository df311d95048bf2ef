"""Converts a stored form to exactly the value that was written.

The libraries parse input, which is not the exact inverse of writing. There are three differences:

- They run hooks again, which may replace stored fields: ``__post_init__`` draws a new id. So the
  result is compared with the stored form, and such fields get their stored values back.
- Pydantic takes the first member of a union that accepts the input: a datetime at midnight becomes
  a date. Here the member is taken that would be stored in the same form.
- msgspec lacks some ordinary annotations: unions of dataclasses, ``Counter``, ``InitVar``. These
  are read part by part.

An annotation to which none of this applies is read by its library alone, at no further cost.

The stored form does not say whether an instance or a map of another program was written. So a hook
that only normalizes a field, such as one that lowers the case of an address, keeps its effect.
"""

from __future__ import annotations

import dataclasses
import sys
from collections import Counter, OrderedDict
from collections.abc import Mapping
from functools import cache, lru_cache, partial
from typing import Annotated, Any, Final, Literal, NoReturn, get_args, get_origin

import msgspec

from kvstore.typed.classes import (
    CLASSES_CACHED,
    UNSET,
    Field,
    by_name,
    class_of,
    fields_of,
    get_field,
    has_fields,
    has_hooks,
    init_variables,
    is_array,
    is_choice,
    is_pydantic,
    is_record,
    is_table,
    is_union,
    names_pydantic,
    parts_of,
    resolved,
    set_field,
    stored_fields,
    walk,
)
from kvstore.typed.comparing import encoded, is_instance, is_same, is_stored_as, pack, unpack
from kvstore.typed.libraries import (
    MISFITS,
    UNSUPPORTED,
    Reader,
    msgspec_reader,
    placeholder,
    pydantic_reader,
    reason,
)

_MAPS: Final = {Counter: (Any, int), OrderedDict: (Any, Any)}
"""The subclasses of dict that msgspec lacks, each with the default types of its keys and values."""


def reader(kind: Any, *, in_model: bool = False) -> Reader:
    """Return a function that converts stored data to the type ``kind``.

    Raise one of `UNSUPPORTED` if the type is not supported.

    Args:
        kind: The annotation.
        in_model: Whether ``kind`` is nested in a Pydantic type. If so, Pydantic's conversion rules
            apply instead of msgspec's.
    """
    try:
        hash(kind)
    except TypeError:
        return _new_reader(kind, in_model=in_model)
    return _cached_reader(kind, in_model=in_model)


def checked_reader(kind: Any) -> Reader:
    """Return a function that converts stored data to the type ``kind``.

    Unlike `reader`, this raises immediately if a type nested in ``kind`` is unsupported, instead of
    waiting until data of that type is converted.
    """
    read = reader(kind)
    if isinstance(read, _Parts):
        for part in walk(kind, enters=lambda part: isinstance(reader(part), _Parts)):
            reader(part)
    return read


def _new_reader(kind: Any, *, in_model: bool) -> Reader:
    in_model = in_model or names_pydantic(kind)
    if in_model:
        library = pydantic_reader(kind)
    elif any(class_of(part) in [*_MAPS] for part in walk(kind, lambda part: not is_pydantic(part))):
        return _Parts(kind, in_model=False)
    else:
        try:
            library = msgspec_reader(kind)
        except (TypeError, NotImplementedError, KeyError):  # KeyError: attrs without annotations
            if not parts_of(kind) and get_origin(kind) is not Literal:
                raise
            return _Parts(kind, in_model=False)
    if _needs_check(kind, in_model=in_model):
        return _Checked(kind, library, in_model=in_model)
    return library


_cached_reader = lru_cache(CLASSES_CACHED)(_new_reader)


def _needs_check(kind: Any, *, in_model: bool) -> bool:
    """Return whether deserializing to the type ``kind`` might not give the value that was written.

    That can happen if the type runs user code, such as validators. It can also happen if Pydantic
    reads a union such as ``date | datetime``, or a class that has a field with ``init=False``.

    Args:
        kind: The type annotation.
        in_model: Whether Pydantic, instead of msgspec, deserializes ``kind``.
    """
    try:
        parts = list(walk(kind))
    except NameError:  # Pydantic also finds the names that were local where a model was defined
        return False
    by_pydantic = in_model or any(map(is_pydantic, parts))
    return has_hooks(kind) or (by_pydantic and any(map(_misleads_pydantic, parts)))


def _misleads_pydantic(kind: Any) -> bool:
    """Return whether Pydantic might deserialize this type to a value other than the stored one.

    This applies to unions with several members besides None, and to classes that have a field with
    ``init=False``.
    """
    return is_choice(kind) or (is_record(kind) and not all(f.is_argument for f in fields_of(kind)))


def _lazy_reader(kind: Any, *, in_model: bool) -> Reader:
    """Return a converter to ``kind`` that is built on first use, so that types can be recursive."""
    build = cache(partial(reader, kind, in_model=in_model))
    return lambda stored: build()(stored)


class _Opaque:
    """A dummy field value that raises when it is used, to detect whether user code reads a field.

    Even comparing it or testing its truth raises.
    """

    def _refuse(self, *_: Any) -> NoReturn:
        raise TypeError("ringkv passed this value to test whether the field is used")

    __bool__ = __eq__ = __hash__ = __str__ = _refuse


class _Checked:
    """A wrapper for a msgspec or Pydantic deserializer, to get back the value that was written.

    The library alone can return a different value. For example, ``__post_init__`` may overwrite a
    stored id with a new one; the wrapper puts the stored id back. Or Pydantic may read a
    ``date | datetime`` field as a date although a datetime was stored; the wrapper returns the
    datetime.
    """

    def __init__(self, kind: Any, library: Reader, *, in_model: bool) -> None:
        kind = resolved(kind)
        self._kind = kind
        self._library = library
        self._in_model = in_model
        self._has_table = any(map(is_table, walk(kind)))
        self._parts = _lazy_parts(kind, in_model=in_model)
        self._fields = [
            (field, _lazy_reader(field.kind, in_model=in_model), has_hooks(field.kind))
            for field in (fields_of(kind) if is_record(kind) else ())
        ]

    def __call__(self, stored: Any) -> Any:
        packed = pack(stored)  # a hook may change its input
        value = self._library(stored)
        if not self._has_table and encoded(value) == packed:
            return value
        stored = unpack(packed)
        if is_table(self._kind):
            return self._convert_row(value, stored)
        if is_record(self._kind):
            return self._restore_fields(value, stored) if is_record(type(value)) else value
        if is_union(self._kind):
            return self._correct_member(value, stored)
        try:
            exact = self._parts(stored)
        except MISFITS:
            if self._has_table:
                raise
            return value  # a validator in `Annotated` accepts more than the type does
        is_annotated = get_origin(self._kind) is Annotated
        return value if is_annotated and self._is_converted(value, exact, packed) else exact

    def _is_converted(self, value: Any, exact: Any, packed: bytes) -> bool:
        """Return whether a read should keep the changes made by an ``Annotated`` type's validators.

        Parsing text is safe to keep, and so is an idempotent change, such as converting to lower
        case. Doubling a number is not: the number would grow each time it is read and written back.

        Args:
            value: The stored data, deserialized with the validators.
            exact: The stored data, deserialized without them.
            packed: The stored data, as MessagePack.
        """
        inner = get_args(self._kind)[0]
        if self._has_table or not self._library_agrees(inner, exact, packed):
            return False
        form = encoded(value)
        # The validators parsed the data if they returned another type, or if the data was not
        # stored as the declared type: for example, text in a field for a number.
        is_parsed = not is_instance(value, inner) or not is_stored_as(exact, unpack(packed))
        # The last test accepts idempotent validators: running them again changes nothing.
        return form is None or is_parsed or is_same(value, self._try_read(unpack(form)))

    def _convert_row(self, row: Any, stored: dict[str, Any]) -> Any:
        """Set the fields of a SQLModel row to their stored values, converted to the fields' types.

        Fields that are None or missing are not converted, since the SQL database may fill them in.
        """
        is_row = stored and stored.keys() <= self._kind.model_fields.keys()
        for field, read, _ in self._fields:
            if stored.get(field.name) is not None:
                set_field(row, field.name, _read_field(read, field, stored))
            elif field.name not in stored and field.default is None and not is_row:
                raise ValueError(f"Object missing required field `{field.name}`")
        return row

    def _restore_fields(self, record: Any, stored: Any) -> Any:
        """Restore the stored values of fields that ``__post_init__`` or validators overwrote."""
        before = by_name(self._kind, stored)
        after = by_name(self._kind, stored_fields(record))
        forms = {name: form for name, item in after.items() if (form := encoded(item)) is not None}
        # All fields at once, because a hook may change several together: an amount and its unit.
        read_again = cache(
            lambda: self._read_fields(before | {name: unpack(form) for name, form in forms.items()})
        )
        for field, read, has_inner_hooks in self._fields:
            if field.stored_name not in before:
                continue
            packed = pack(before[field.stored_name])
            form = forms.get(field.stored_name)
            if form == packed and not self._has_table:
                continue
            try:
                exact = read(unpack(packed))
            except (*MISFITS, *UNSUPPORTED):
                if self._has_table:
                    raise
                continue  # no instance is stored like this: a hook has converted foreign input
            if is_same(exact, get_field(record, field.name)):
                continue
            is_inner = has_inner_hooks or any(map(_misleads_pydantic, walk(field.kind)))
            was_corrected = is_inner and not self._library_agrees(field.kind, exact, packed)
            if was_corrected or not field.is_argument:
                _restore(record, field, exact)
            elif form is not None:
                # A hook that only normalizes the stored value keeps its effect.
                value = get_field(record, field.name)
                is_idempotent = is_same(value, get_field(read_again(), field.name))
                if not (is_idempotent and self._depends_on_stored(record, field, exact, before)):
                    _restore(record, field, exact)
        return record

    def _library_agrees(self, kind: Any, exact: Any, packed: bytes) -> bool:
        """Return whether plain msgspec or Pydantic deserialization gives the expected result.

        Args:
            kind: The type to deserialize to.
            exact: The expected result, from this module's `reader` function. That function also
                uses the library, but undoes unwanted changes, such as a regenerated id.
            packed: The data to deserialize, as MessagePack.
        """
        read = reader(kind, in_model=self._in_model)
        return not isinstance(read, _Checked) or is_same(exact, read._library(unpack(packed)))

    def _depends_on_stored(
        self, record: Any, field: Field, exact: Any, stored: dict[str, Any]
    ) -> bool:
        """Return whether user code may have computed a field's new value from its stored value.

        User code, such as a validator, has changed the field during deserialization. If it derived
        the new value from the stored one, for example by converting it to lower case, the caller
        can keep the change. If it ignored the stored value, for example by generating a new id, the
        caller puts the stored value back.

        Args:
            record: The instance that msgspec or Pydantic has returned.
            field: The field of ``record`` that was changed.
            exact: The field's stored value, converted to the field's type.
            stored: The stored values of all fields.
        """
        if field.default is None:
            return True
        value = get_field(record, field.name)
        default = field.default(record)
        # The test at the end deserializes again without the field: the same result shows that the
        # stored value does not matter. That proves nothing if the stored or the resulting value is
        # the default. For example, validators often turn a stored "" into the default None.
        if is_same(exact, default):
            return True
        if is_same(value, default):
            return self._looks_at(field, stored)
        if is_array(class_of(self._kind)):
            others = stored | {field.stored_name: unpack(encoded(default))}
        else:
            others = {name: item for name, item in stored.items() if name != field.stored_name}
        return not is_same(value, get_field(self._read_fields(others), field.name))

    def _looks_at(self, field: Field, stored: dict[str, Any]) -> bool:
        """Return whether validators and ``__post_init__`` read or keep a field's stored value.

        False means that this user code overwrites the field without reading it. To find out, build
        an instance in which the field has a dummy value that raises when it is used.
        """
        opaque = _Opaque()
        try:
            if is_pydantic(self._kind):
                record = self._library(unpack(pack(stored)) | {field.stored_name: opaque})
            else:
                present = [(f, read) for f, read, _ in self._fields if f.stored_name in stored]
                values = {f.name: read(unpack(pack(stored[f.stored_name]))) for f, read in present}
                record = _create(self._kind, values | {field.name: opaque})
        except Exception:
            return True
        return get_field(record, field.name) is opaque

    def _read_fields(self, fields: dict[str, Any]) -> Any:
        """Build an instance from these fields with msgspec or Pydantic; `UNSET` if that fails."""
        if is_array(class_of(self._kind)):
            return self._try_read([*fields.values()])
        is_root = getattr(self._kind, "__pydantic_root_model__", False)
        return self._try_read(fields.get("root") if is_root else fields)

    def _try_read(self, stored: Any) -> Any:
        """Deserialize a test input with msgspec or Pydantic; return `UNSET` on any error.

        This class makes up such inputs to find out how a type's validators behave. Errors are
        suppressed, because they say nothing about the user's real data.
        """
        try:
            return self._library(unpack(pack(stored)))
        except Exception:
            return UNSET

    def _correct_member(self, value: Any, stored: Any) -> Any:
        """Correct the result if msgspec or Pydantic has chosen the wrong member of a union type.

        Prefer the member whose value would serialize back to exactly ``stored``. ``value`` is the
        library's result, which is returned if no member fits better.
        """
        members = [member for member in get_args(self._kind) if member is not type(None)]
        if len(members) == 1:
            return value if stored is None else reader(members[0], in_model=self._in_model)(stored)
        fits, errors = _read_members(members, stored, in_model=self._in_model)
        exact = [fit for fit in fits if is_stored_as(fit, stored)]
        for fit in exact or fits:
            if type(fit) is type(value):
                return fit
        if not exact and self._has_table and errors:
            raise ValueError(errors[0])
        return _only(exact) if exact else value


def _restore(record: Any, field: Field, value: Any) -> None:
    set_field(record, field.name, value)
    if not is_same(value, get_field(record, field.name)):
        raise ValueError(f"the class changes the stored value - at `$.{field.stored_name}`")


def _read_field(read: Reader, field: Field, stored: dict[str, Any]) -> Any:
    try:
        return read(stored[field.stored_name])
    except MISFITS as error:
        raise ValueError(
            reason(ValueError(f"{reason(error)} - at `$.{field.stored_name}`"))
        ) from None


def _lazy_parts(kind: Any, *, in_model: bool) -> Reader:
    build = cache(partial(_Parts, kind, in_model=in_model))
    return lambda stored: build()(stored)


class _Parts:
    """A deserializer that handles only the outer level of a type, such as the list in ``list[X]``.

    Each nested type, here ``X``, is passed to its own deserializer.
    """

    def __init__(self, kind: Any, *, in_model: bool) -> None:
        self._in_model = in_model
        self._read = self._reader(resolved(kind))

    def __call__(self, stored: Any) -> Any:
        return self._read(stored)

    def _reader(self, kind: Any) -> Reader:
        cls = class_of(kind)
        arguments = get_args(kind)
        if is_union(kind):
            return partial(_read_union, arguments)
        if cls is Literal:
            return partial(_read_literal, arguments)
        if has_fields(kind):
            if is_record(kind) and issubclass(cls, dict | set):
                raise TypeError(f"{cls.__name__} has fields and is a dict or a set too")
            fields = [(f, _lazy_reader(f.kind, in_model=self._in_model)) for f in fields_of(kind)]
            return partial(_read_record, kind, fields)
        if cls in [*_MAPS]:
            key, item = [*arguments, *_MAPS[cls][len(arguments) :]][:2]
            read = _lazy_reader(dict[key, item], in_model=self._in_model)  # type: ignore[valid-type]
            return lambda stored: cls(read(stored))
        if cls is Annotated:
            return self._constrained(arguments[0], arguments[1:])
        if not arguments:
            return reader(kind, in_model=self._in_model)
        if not self._in_model and isinstance(cls, type) and issubclass(cls, Mapping):
            # msgspec does not convert a key that is text to a placeholder.
            read_key = _lazy_reader(arguments[0], in_model=False)
            read_items = msgspec_reader(cls[Any, self._part(arguments[1])])  # type: ignore[index]
            return lambda stored: {read_key(k): item for k, item in read_items(stored).items()}
        library = pydantic_reader if self._in_model else msgspec_reader
        return library(cls[tuple(map(self._part, arguments))])

    def _part(self, kind: Any) -> Any:
        return kind if kind is ... else placeholder(_lazy_reader(kind, in_model=self._in_model))

    def _constrained(self, kind: Any, metadata: tuple[Any, ...]) -> Reader:
        """Return a converter for ``Annotated[kind, *metadata]`` that checks msgspec constraints.

        Inside a Pydantic type nothing is checked here, because Pydantic has already done so.
        """
        read = _lazy_reader(kind, in_model=self._in_model)
        constraints = [item for item in metadata if isinstance(item, msgspec.Meta)]
        if self._in_model or not constraints:
            return read
        cls = class_of(resolved(kind))
        container: Any  # the constraints are checked on the container alone, without its items
        if cls in _MAPS:
            container = dict
        elif cls in (set, frozenset):
            container = list
        elif cls in (list, tuple, dict):
            container = cls
        else:
            container = Any
        check = msgspec_reader(Annotated[container, *constraints])

        def read_checked(stored: Any) -> Any:
            check(stored)
            return read(stored)

        return read_checked


def _read_literal(choices: tuple[Any, ...], stored: Any) -> Any:
    if fits := [choice for choice in choices if is_stored_as(choice, stored)]:
        return _only(fits)
    raise ValueError(f"Expected one of {choices!r:.100}")


def _read_members(members: Any, stored: Any, *, in_model: bool) -> tuple[list[Any], list[str]]:
    """Try to convert stored data to each member of a union. Return the results and the errors.

    ``in_model`` selects Pydantic's conversion rules instead of msgspec's, for a union that is part
    of a Pydantic type.
    """
    fits = []
    errors = []
    packed = pack(stored)
    for member in members:
        try:
            fits.append(reader(member, in_model=in_model)(unpack(packed)))
        except (*MISFITS, AssertionError) as error:
            errors.append(f"{getattr(member, '__name__', member)}: {reason(error)}")
    return fits, errors


def _read_union(members: tuple[Any, ...], stored: Any) -> Any:
    """Convert stored data to the only union member that fits. Raise if none or several do."""
    present = [member for member in members if member is not type(None)]
    if stored is None and len(present) < len(members):
        return None
    if len(present) == 1:
        return reader(present[0])(stored)
    fits, errors = _read_members(present, stored, in_model=False)
    if exact := [fit for fit in fits if is_stored_as(fit, stored)]:
        return _only(exact)
    # No exact match: fields were added or removed since the write. A class whose fields all have
    # defaults accepts any map, so a record is ruled out if it ignores a stored field that another
    # member has.
    records = [member for member in map(resolved, present) if has_fields(member)]
    if len(records) > 1 and isinstance(stored, dict) and stored:
        known = stored.keys() & {f.stored_name for member in records for f in fields_of(member)}
        fits = [fit for fit in fits if not is_record(type(fit)) or _has_all(fit, known)]
    if not fits:
        raise ValueError(f"no member of the union fits ({'; '.join(errors) or 'other fields'})")
    return _only(fits)


def _has_all(record: Any, names: set[str]) -> bool:
    cls: Any = type(record)
    return bool(names) and names <= {field.stored_name for field in fields_of(cls)}


def _only(fits: list[Any]) -> Any:
    if all(is_same(fits[0], other) for other in fits[1:]):
        return fits[0]
    names = " and ".join(type(fit).__name__ for fit in fits)
    raise ValueError(f"the stored form is ambiguous, it fits {names}")


def _read_record(kind: Any, fields: list[tuple[Field, Reader]], stored: Any) -> Any:
    """Convert stored data to an instance of ``kind``, such as a dataclass.

    ``fields`` pairs each field of ``kind`` with the function that converts its stored value.

    Creating the instance runs ``__post_init__`` again, which might overwrite a stored field, for
    example with a new id. Such a field gets its stored value back, so that the result equals the
    instance that was written.
    """
    cls = class_of(kind)
    stored_class = list if is_array(cls) else dict
    if not isinstance(stored, stored_class):
        expected = "array" if is_array(cls) else "object"
        raise ValueError(f"Expected `{expected}`, got `{type(stored).__name__}`")
    stored = by_name(kind, stored)
    if issubclass(cls, msgspec.Struct):
        _check_struct(cls, stored)
    present = [(field, read) for field, read in fields if field.stored_name in stored]
    packed = pack(stored) if _runs_post_init(cls) else None
    record = _create(kind, {f.name: _read_field(read, f, stored) for f, read in present})
    if packed is not None:
        stored = unpack(packed)
        for field, read in present:
            if encoded(get_field(record, field.name)) != pack(stored[field.stored_name]):
                _restore(record, field, read(stored[field.stored_name]))
    return record


def _runs_post_init(cls: type) -> bool:
    return hasattr(cls, "__post_init__") or hasattr(cls, "__attrs_post_init__")


def _check_struct(cls: type[msgspec.Struct], stored: dict[str, Any]) -> None:
    config = cls.__struct_config__
    if config.tag_field is not None and stored.get(config.tag_field, config.tag) != config.tag:
        raise ValueError(f"Expected the tag {config.tag!r} - at `$.{config.tag_field}`")
    unknown = stored.keys() - {config.tag_field, *cls.__struct_encode_fields__}
    if unknown and config.forbid_unknown_fields:
        raise ValueError(f"Object contains unknown field `{unknown.pop()}`")


def _create(kind: Any, values: dict[str, Any]) -> Any:
    """Create an instance from its field values, and run its validators and ``__post_init__``."""
    cls = class_of(kind)
    if missing := [name for name in getattr(cls, "__required_keys__", ()) if name not in values]:
        raise ValueError(f"Object missing required field `{min(missing)}`")
    if not is_record(cls) or issubclass(cls, msgspec.Struct):
        return cls(**values)
    # Bypass `__init__`: it takes no `init=False` fields, and would run converters a second time.
    record = object.__new__(cls)
    for field in fields_of(kind):
        if field.name in values:
            set_field(record, field.name, values[field.name])
        elif field.default is not None:
            set_field(record, field.name, field.default(record))
        elif field.is_argument:
            raise ValueError(f"Object missing required field `{field.name}`")
    if hasattr(cls, "__attrs_attrs__"):
        sys.modules["attr"].validate(record)
        if hasattr(cls, "__attrs_post_init__"):
            record.__attrs_post_init__()
    elif hasattr(cls, "__post_init__"):
        # An `InitVar` is not stored. Without a default for it, the hook cannot run.
        variables = init_variables(cls)
        if not any(default is dataclasses.MISSING for default in variables):
            record.__post_init__(*variables)
    for field in fields_of(kind):
        if not hasattr(record, field.name):
            raise ValueError(f"Object missing required field `{field.name}`")
    return record
