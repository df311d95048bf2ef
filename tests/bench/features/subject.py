"""How rows are declared.

A row is a function of a client and a `Trial`. It prepares its data, times one call, and checks the
result. The clients of all interfaces name their methods as ours does, so that one function usually
serves them all.
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from tests.bench.features.stores import Interface
from tests.bench.features.trial import Trial

Row = Callable[[Any, "Trial"], None]


@dataclass(frozen=True, eq=False)
class Feature:
    """Something that users do, and the row for each interface that has it."""

    title: str
    """With ``{}`` in place of the size, if there is one."""
    small: int
    """The size of the small input, or 0 for a call that has no size."""
    rows: dict[Interface, Row] = field(default_factory=dict)


class Subject:
    """Features that share their stores, which are empty at first."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.features: list[Feature] = []

    def row(self, title: str, small: int, *interfaces: Interface) -> Callable[[Row], Row]:
        """Declare a feature, with its row for these interfaces."""
        self.features.append(Feature(title, small))
        return self.also(*interfaces)

    def also(self, *interfaces: Interface) -> Callable[[Row], Row]:
        """Declare the row of the last feature for interfaces that need other code."""

        def add(row: Row) -> Row:
            self.features[-1].rows.update(dict.fromkeys(interfaces, row))
            return row

        return add
