"""Tests whether a stored form has fields that the classes of an annotation lack."""

from collections import defaultdict
from collections.abc import Callable, Mapping
from functools import cache
from itertools import chain, repeat
from operator import call
from typing import Any, get_args

from kvstore.values.typed.classes import (
    allows_extra,
    bare,
    by_name,
    class_of,
    excluded_names,
    fields_of,
    has_fields,
    is_array,
    is_root_model,
    is_union,
    known_names,
    tags_of,
    walk,
)
from kvstore.values.typed.unions import has_tags

Detector = Callable[[list[Any]], bool]
"""Takes stored forms of one annotation, and returns whether any has a field that a class lacks."""


def detector(kind: Any) -> Detector | None:
    """Return the detector for an annotation; None if it has no class with fields.

    Every read runs this, so it handles all items of a list at once, in loops that are written in C.
    """
    kind = bare(kind)
    if not any(map(has_fields, walk(kind))):
        return None
    if is_union(kind):
        members = [bare(one) for one in get_args(kind) if one is not type(None)]
        if len(members) > 1:
            return _union_detector(members)
        present = _lazy(members[0])
        return lambda forms: present([*filter(None, forms)])
    if is_root_model(kind):
        return _lazy(fields_of(kind)[0].kind)
    cls = class_of(kind)
    if has_fields(kind):
        is_map = not is_array(cls)
        detect = _fields_detector(kind)
    else:
        is_map = isinstance(cls, type) and issubclass(cls, Mapping)
        detect = _items_detector(kind, is_map=is_map)
    shape = dict if is_map else list  # a hook may accept another one
    return lambda forms: detect([form for form in forms if type(form) is shape])


def _lazy(kind: Any) -> Detector:
    """Build a detector on first use, so that types can be recursive."""
    built = cache(lambda: detector(kind) or (lambda _: False))
    return lambda forms: bool(forms) and built()(forms)


def _fields_detector(kind: Any) -> Detector:
    excluded = frozenset(excluded_names(class_of(kind)))  # a write must not erase these either
    names = frozenset(known_names(kind)) - excluded
    nested = [
        (one.stored_name, _lazy(one.kind))
        for one in fields_of(kind)
        if any(map(has_fields, walk(one.kind)))
    ]
    is_open = allows_extra(kind)

    def detect(forms: list[Any]) -> bool:
        keys = forms[0] if len(forms) == 1 else set().union(*forms)
        if not (excluded.isdisjoint(keys) if is_open else names.issuperset(keys)):
            return True
        for name, inner in nested:
            if inner([*filter(None, map(dict.get, forms, repeat(name)))]):
                return True
        return False

    def detect_in_arrays(forms: list[Any]) -> bool:
        if max(map(len, forms), default=0) > len(known_names(kind)):
            return True
        return bool(nested) and detect([by_name(kind, form) for form in forms])

    return detect_in_arrays if is_array(class_of(kind)) else detect


def _items_detector(kind: Any, *, is_map: bool) -> Detector:
    arguments = get_args(kind)
    if class_of(kind) is tuple and ... not in arguments:
        parts = [_lazy(part) for part in arguments]
        return lambda forms: any(map(call, parts, map(list, zip(*forms, strict=False))))
    inner = _lazy(arguments[-1 if is_map else 0])
    if is_map:
        return lambda forms: inner([*chain.from_iterable(map(dict.values, forms))])
    return lambda forms: inner(forms[0] if len(forms) == 1 else [*chain.from_iterable(forms)])


def _union_detector(members: list[Any]) -> Detector:
    classes = [one for one in members if has_fields(one) and not is_root_model(one)]
    classes = [one for one in classes if not is_array(class_of(one))]
    others = [_lazy(one) for one in members if one not in classes]
    tags = [name for one in classes[:1] for name in tags_of(one)]
    tag = next((name for name in tags if all(name in tags_of(one) for one in classes)), None)
    of_class = [(one, _lazy(one)) for one in classes]

    def detect_by_class(forms: list[Any]) -> bool:
        groups = defaultdict(list)
        for form in forms if classes else ():
            if type(form) is dict:
                groups[form.get(tag) if tag else tuple(form)].append(form)
        for group in groups.values():
            if all(inner(group) for one, inner in of_class if has_tags(one, group[0])):
                return True
        return any(detect(forms) for detect in others)

    return detect_by_class
