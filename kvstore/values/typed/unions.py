"""Chooses the member of a union that a stored form was written as, or refuses to guess.

The member wins that would be stored in the same form. After a class has changed there may be none:
then a record is ruled out if it ignores a stored field that another member has.
"""

from functools import partial
from itertools import combinations, product
from typing import Any, Final, NamedTuple, get_args

from kvstore.values.typed.classes import (
    bare,
    class_of,
    fields_of,
    has_fields,
    is_choice,
    is_record,
    items_of,
    kept_names,
    known_names,
    outer_parts,
    resolved,
    tags_of,
)
from kvstore.values.typed.comparing import is_same, is_stored_as, pack, unpack
from kvstore.values.typed.errors import MISFITS, Reader, UndeclaredChangeError, reason

_DISTINCT: Final = (str, int, bool, bytes)
"""Types of which no two have the same stored form."""

_STORED_CLASSES: Final = frozenset({*_DISTINCT, float, list, dict})


class Member(NamedTuple):
    """A member of a union. For one of Pydantic, ``kind`` is None unless it is a record class."""

    kind: Any
    read: Reader


def union_reader(members: list[Member]) -> Reader:
    """Return a reader like `read_union`, which tries only one member where that is enough.

    If the members are different classes of stored forms, as in JSON, only the one with the class of
    the stored form can be stored in that form again.
    """
    readers = {class_of(resolved(member.kind)): member.read for member in members}
    read_any = partial(read_union, members)
    if len(readers) < len(members) or not _STORED_CLASSES.issuperset(readers):
        return read_any
    if any(is_record(part) for member in members for part in outer_parts(member.kind)):
        return read_any  # it gives their hooks a copy of the stored form

    def read(stored: Any) -> Any:
        cls = type(stored)
        if cls not in readers:
            return read_any(stored)
        return readers[cls](stored) if cls is list or cls is dict else stored

    return read


def read_union(members: list[Member], stored: Any, library: Reader | None = None) -> Any:
    """Convert stored data to the only member that fits. Raise `ValueError` if none or several do.

    ``library`` is Pydantic's reader of the union. Its rules decide unless records compete.
    """
    try:
        packed = pack(stored)
    except TypeError, ValueError, OverflowError:  # an outer validator has converted it
        assert library is not None
        return library(stored)
    fits = []
    errors = []
    undeclared = None
    for kind, read in members:
        try:
            fits.append(read(unpack(packed)))
        except (*MISFITS, AssertionError) as error:
            errors.append(f"{getattr(kind, '__name__', kind)}: {reason(error)}")
        except UndeclaredChangeError as error:
            if not is_record(bare(kind)) or _has_shape(bare(kind), stored):
                raise
            undeclared = error
    if library is not None and len(fits) == 1 and undeclared is None:
        return fits[0]
    exact = [fit for fit in fits if _is_exact(fit, stored)]
    if undeclared is not None and not exact:
        raise undeclared
    best = _best_records(exact or fits, members, stored)
    if library is not None and sum(map(has_record, exact or fits)) < 2 and len(exact) != 1:
        chosen = library(unpack(packed))
        best = [fit for fit in exact or fits if type(fit) is type(chosen)][:1] or exact or [chosen]
    if not best:
        raise ValueError(f"no member of the union fits ({'; '.join(errors) or 'other fields'})")
    return only(best)


def _is_exact(value: Any, stored: Any) -> bool:
    cls: Any = type(value)
    # The hooks of a declared class may change its fields, so only their names are compared.
    is_declared = is_record(cls) and kept_names(cls) is not None
    return (is_declared and _has_shape(cls, stored)) or is_stored_as(value, stored)


def _has_shape(kind: Any, stored: Any) -> bool:
    """Return whether ``stored`` has exactly the fields of a record class."""
    return isinstance(stored, dict) and stored.keys() == stored_names(kind)


def stored_names(kind: Any) -> set[str]:
    """Return the keys of the map as which an instance of a class is stored."""
    return {field.stored_name for field in fields_of(kind)} | tags_of(kind).keys()


def _best_records(fits: list[Any], members: list[Member], stored: Any) -> list[Any]:
    """Remove the records that match the stored field names worse than another member does."""
    kinds = [kind for member in members if has_fields(kind := bare(member.kind))]
    if len(kinds) < 2 or not isinstance(stored, dict):
        return fits
    classes: list[Any] = [type(fit) for fit in fits if is_record(type(fit))]
    best = [cls for cls in classes if _has_shape(cls, stored)]
    if not best:
        # A class whose fields all have defaults accepts any map.
        known = stored.keys() & {name for kind in kinds for name in known_names(kind)}
        if known or not stored:
            best = [cls for cls in classes if known <= known_names(cls).keys()]
        # A stored tag that only one class accepts outweighs the other fields.
        if len(classes) == 1 and stored.keys() & tags_of(classes[0]).keys():
            best = classes
    return [fit for fit in fits if type(fit) in best or type(fit) not in classes]


def has_tags(kind: Any, stored: dict[str, Any]) -> bool:
    """Return whether a stored map has no tag that rules out a class."""
    return all(stored[name] in tags for name, tags in tags_of(kind).items() if name in stored)


def has_record(value: Any) -> bool:
    """Return whether a value is a record, or a container with one."""
    return is_record(type(value)) or any(map(has_record, items_of(value)))


def only(fits: list[Any]) -> Any:
    """Return the first of several results. Raise `ValueError` unless they are all the same."""
    first = fits[0]
    if all(is_same(first, other) and is_same(other, first) for other in fits[1:]):
        return first
    names = " and ".join(type(fit).__name__ for fit in fits)
    advice = f"; {tag_advice(type(first))}" if is_record(type(first)) else ""
    raise ValueError(f"the stored form is ambiguous, it fits {names}{advice}")


def tag_advice(cls: type) -> str:
    """Return the advice for a class that a union cannot tell from another one."""
    tag = cls.__name__.lower()
    return f'give each class a tag, such as `kind: Literal["{tag}"] = "{tag}"`'


def has_twins(kind: Any) -> bool:
    """Return whether this is a union with two record classes that may be stored alike."""
    members = get_args(kind) if is_choice(kind) else ()
    records = [[*filter(is_record, outer_parts(member))] for member in members]
    pairs = (pair for some, others in combinations(records, 2) for pair in product(some, others))
    return any(_are_twins(one, other) for one, other in pairs if one != other)


def _are_twins(one: Any, other: Any) -> bool:
    if stored_names(one) != stored_names(other):
        return False
    tags = tags_of(other)
    for name, choices in tags_of(one).items():
        if name in tags and not any(choice in tags[name] for choice in choices):
            return False
    kinds = {field.stored_name: field.kind for field in fields_of(other)}
    pairs = [(field.kind, kinds.get(field.stored_name)) for field in fields_of(one)]
    return not any(a != b and a in _DISTINCT and b in _DISTINCT for a, b in pairs)
