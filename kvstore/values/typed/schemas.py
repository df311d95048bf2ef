"""Makes Pydantic apply our rules for unions and hooks to each nested value, as it creates them.

Afterwards would be too late: a hook of the enclosing class may have used or reordered the records.
Nor can they be created beforehand, because Pydantic runs model validators on instances too. So a
copy of the core schema gets one more validator around each class and each union. The classes are
not modified. The copy also converts NumPy arrays, of which Pydantic accepts only instances.
"""

from collections.abc import Callable
from functools import cache, partial
from importlib import import_module
from inspect import signature
from types import SimpleNamespace
from typing import Any, Final, Protocol

from kvstore.values.typed.arrays import is_ndarray_type, read_array
from kvstore.values.typed.classes import aliases_of
from kvstore.values.typed.comparing import encoded, pack
from kvstore.values.typed.errors import SNAPSHOT_LOCATION
from kvstore.values.typed.unions import Member, read_union

Correction = Callable[[Any, bytes], Any]
"""Takes a new record and the MessagePack that it was created from, and returns the final record."""

_NOT_VALIDATION: Final = ("default", "metadata", "serialization", "config", "expected")
_VALIDATORS: Final = ("function-before", "function-after", "function-wrap")
_FIELDS: Final = ("model-fields", "dataclass-args")
_SCALARS: Final = ("str", "int", "float", "bool", "none")
"""Types with distinct stored forms, among which Pydantic always chooses the right one."""


class Corrections(Protocol):
    """What a read does before and after Pydantic creates a record."""

    def arguments(self, cls: type, stored: dict[str, Any], /) -> dict[str, Any]:
        """Return the arguments for a model's custom ``__init__``."""

    def correction(self, cls: type, /) -> Correction | None:
        """Return the correction for a record class, if the class needs one."""

    @property
    def before_fields(self) -> Callable[[Any], Any] | None:
        """Gets the input of each record's fields, after the validators of the whole record."""


class CorrectedSchema:
    """A copy of a core schema. ``options`` are the arguments for Pydantic's validators."""

    def __init__(self, schema: Any, corrections: Corrections, options: dict[str, Any]) -> None:
        self._corrections = corrections
        self._options = options
        self._originals = {node["ref"]: node for node in schema.get("definitions", ())}
        self._record_readers: dict[type, Callable[..., Any]] = {}
        copy = self._copy(schema, None)
        self._definitions = copy.get("definitions", [])
        self.read = partial(_core().SchemaValidator(copy).validate_python, **options)

    def _copy(self, schema: Any, config: Any) -> Any:
        if type(schema) in (list, tuple):
            return type(schema)(self._copy(part, config) for part in schema)
        if type(schema) is not dict:
            return schema
        if not isinstance(schema.get("type"), str):  # it has nodes by field name or tag
            return {key: self._copy(part, config) for key, part in schema.items()}
        config = schema.get("config", config)
        node = {
            key: part if key in _NOT_VALIDATION else self._copy(part, config)
            for key, part in schema.items()
        }
        if node["type"] in ("model", "dataclass"):
            node["cls"] = _stand_in(node["cls"], self._call_init)
        elif node["type"] == "dataclass-field" and node["schema"]["type"] == "default":
            node["init"] = True  # Pydantic would ignore the stored value of an `init=False` field
        elif node["type"] in _FIELDS and (before := self._corrections.before_fields):
            return _core().core_schema.no_info_before_validator_function(before, node)
        elif node["type"] == "union":
            return self._union(node, schema, config)
        elif _is_ndarray(schema):
            ref = node.pop("ref", None)
            return _core().core_schema.no_info_before_validator_function(_as_array, node, ref=ref)
        cls = _record_class(schema)
        if cls is None:
            return node
        self._record_readers[cls] = self._reader(node, config)
        correct = self._corrections.correction(cls)
        return node if correct is None else _corrected(node, correct)

    def _reader(self, node: dict[str, Any], config: Any) -> Callable[..., Any]:
        """Return a function that validates with one node. It is built on first use."""

        @cache
        def validator() -> Any:
            inner = {key: part for key, part in node.items() if key != "ref"}
            schema = _core().core_schema.definitions_schema(inner, self._definitions)
            return _core().SchemaValidator(schema, config)

        return lambda stored, **more: validator().validate_python(stored, **self._options, **more)

    def _union(self, node: dict[str, Any], original: dict[str, Any], config: Any) -> Any:
        if all(choice["type"] in _SCALARS for choice in _choices(original)):
            return node
        members = []
        for choice, copy in zip(_choices(original), _choices(node), strict=True):
            cls = _record_class(self._originals.get(choice.get("schema_ref"), choice))
            members.append(Member(cls, self._reader(copy, config)))
        choose = partial(read_union, members)
        ref = node.pop("ref", None)
        return _core().core_schema.no_info_wrap_validator_function(choose, node, ref=ref)

    def _call_init(self, cls: Any, stored: dict[str, Any]) -> Any:
        """Run a model's custom ``__init__``, whose ``super().__init__`` then uses this schema."""
        record = cls.__new__(cls)
        validator = SimpleNamespace(validate_python=self._record_readers[cls])
        vars(record)["__pydantic_validator__"] = validator
        record.__init__(**_init_arguments(cls, self._corrections.arguments(cls, stored)))
        vars(record).pop("__pydantic_validator__", None)
        return record


def _core() -> Any:
    return import_module("pydantic_core")


def _choices(union: dict[str, Any]) -> list[Any]:
    return [choice[0] if type(choice) is tuple else choice for choice in union["choices"]]


def _is_ndarray(node: dict[str, Any]) -> bool:
    """Return whether a node is a NumPy array, perhaps optional or with validators."""
    while node["type"] in (*_VALIDATORS, "nullable"):
        node = node["schema"]
    return node["type"] == "is-instance" and is_ndarray_type(node["cls"])


def _as_array(stored: Any) -> Any:
    """Convert the stored form of an array. Leave any other form to the class's own validators."""
    try:
        return read_array(Any, stored)
    except ValueError:
        return stored


def _init_arguments(model: Any, stored: dict[str, Any]) -> dict[str, Any]:
    """Rename the fields that a custom ``__init__`` has as parameters under their aliases."""
    fields = model.__pydantic_fields__
    aliases = {alias: name for name, info in fields.items() for alias in aliases_of(info)}
    if not aliases:
        return stored
    parameters = signature(model.__init__).parameters
    names = {aliases[alias]: alias for alias in parameters if alias in aliases}
    return {name if name in parameters else names.get(name, name): v for name, v in stored.items()}


def classes_in(schema: Any) -> list[Any]:
    """Return the record classes that a core schema creates."""
    if type(schema) is dict:
        own = [schema["cls"]] if schema.get("type") in ("model", "dataclass") else []
        return own + classes_in([*schema.values()])
    parts = schema if type(schema) in (list, tuple) else ()
    return [cls for part in parts for cls in classes_in(part)]


def _record_class(node: dict[str, Any]) -> type | None:
    """Return the class if a node is a record with all its validators. That node has the ``ref``."""
    if "ref" not in node:
        return None
    while node["type"] in _VALIDATORS and "ref" not in node["schema"]:
        node = node["schema"]
    return node["cls"] if node["type"] in ("model", "dataclass") else None


class _StandIn(type):
    original: type
    call_init: Callable[[Any, dict[str, Any]], Any]

    def __call__(cls, /, **stored: Any) -> Any:
        return cls.call_init(cls.original, stored)  # Pydantic calls only a class with an `__init__`

    def __instancecheck__(cls, value: Any) -> bool:
        return isinstance(value, cls.original)


def _stand_in(cls: Any, call_init: Callable[[Any, dict[str, Any]], Any]) -> type:
    """Return a class that creates instances of ``cls``.

    Given ``cls`` itself, Pydantic would reuse the class's validator and ignore the copied schema.
    """
    body = {"original": cls, "call_init": call_init, "__new__": lambda _: cls.__new__(cls)}
    return _StandIn(cls.__name__, (), body)


class _Snapshot:
    """A record's input, copied before its hooks can change it."""

    def __init__(self, stored: Any) -> None:
        try:
            self.packed: bytes | None = pack(stored)
        except TypeError, ValueError, OverflowError:  # an outer validator has converted it
            self.packed = encoded(stored)

    def __repr__(self) -> str:
        return SNAPSHOT_LOCATION


def _corrected(node: dict[str, Any], correct: Correction) -> Any:
    """Wrap a node, so that ``correct`` gets both its result and its input.

    The input is passed along as the key of a dict with one item. A wrap validator would be simpler,
    but in Pydantic 2.11 it changes which member of a union is chosen.
    """

    def finish(pair: dict[_Snapshot, Any]) -> Any:
        snapshot, record = pair.popitem()
        return record if snapshot.packed is None else correct(record, snapshot.packed)

    schemas = _core().core_schema
    ref = node.pop("ref")
    paired = schemas.no_info_before_validator_function(
        lambda stored: {_Snapshot(stored): stored}, schemas.dict_schema(values_schema=node)
    )
    return schemas.no_info_after_validator_function(finish, paired, ref=ref)
