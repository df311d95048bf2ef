"""The record of an interface: what each public thing offers to a program, and what it demands.

A later release may offer more and demand less. `python -m scripts.compatibility.recorder` makes a
record, and `comparison` compares two.
"""

from __future__ import annotations

from msgspec import Struct


class Parameter(Struct, frozen=True):
    """A parameter of a Python function.

    Attributes:
        name: Its name.
        kind: The name of its kind in `inspect.Parameter`.
        default: Its default as text, or None if it is required.
        types: The alternatives of its annotation: dotted paths of classes, and ``=VALUE`` for
            literals. Empty if it takes anything.
    """

    name: str
    kind: str
    default: str | None
    types: frozenset[str]


class Signature(Struct, frozen=True):
    """One way to call a function, and what a program can do with the result."""

    parameters: tuple[Parameter, ...]
    result: frozenset[str]


class Item(Struct):
    """A name, command, flag or route. Offers and demands are phrases such as "is a class"."""

    offers: set[str] = set()
    demands: set[str] = set()
    signatures: list[Signature] = []


Record = dict[str, Item]
