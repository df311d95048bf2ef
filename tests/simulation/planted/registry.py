"""The registry of the planted bugs in this folder.

A test that finds nothing proves little until it has found something. Each bug is a mistake that a
developer could make in one function, written as a function that patches the production code.
"""

from collections.abc import Callable
from enum import Enum, auto
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

import pytest

Plant = Callable[[pytest.MonkeyPatch], None]


class Search(Enum):
    """The random runs in which `make check PARTS=plants` looks for a bug."""

    GENERAL = auto()
    """Walks and whole clusters in turn."""
    LONG_COPIES = auto()
    """Walks with long full copies."""
    LIVENESS = auto()
    """Clusters with a liveness phase."""
    TRANSACTIONS = auto()
    """Clusters with transactions across slots. The search runs these only for a named bug."""
    PHANTOMS = auto()
    """Clusters with transactions and the workloads of `phantoms` (rules 33 and 34)."""
    LADDERS = auto()
    """Clusters with the workload of `ladders` (rules 47 and 48)."""
    ONE_NODE = auto()
    """Clusters with transactions that begin with one node (rule 36)."""
    WRONG_CLOCK = auto()
    """Clusters in which one clock is wrong by hours (rule 50)."""
    TABLES = auto()
    """Clusters with the workload of `tables`."""


class Bug(NamedTuple):
    apply: Plant
    search: Search | None


_BUGS: dict[str, Bug] = {}


def plant(search: Search | None) -> Callable[[Plant], Plant]:
    """Register a bug under its function's name. Without a search, a directed test must find it."""

    def register(function: Plant) -> Plant:
        assert function.__name__ not in _BUGS, f"two bugs are named {function.__name__}"
        _BUGS[function.__name__] = Bug(function, search)
        return function

    return register


def all_bugs() -> dict[str, Bug]:
    """Import the modules of this folder, and return their bugs by name."""
    for file in Path(__file__).parent.glob("*.py"):
        if not file.name.startswith("test_"):
            import_module(f"{__package__}.{file.stem}")
    return dict(sorted(_BUGS.items()))


def searchable_in(module: ModuleType) -> dict[str, Plant]:
    """Return the bugs of one module that have a search, by name."""
    return {
        name: bug.apply
        for name, bug in _BUGS.items()
        if bug.search and bug.apply.__module__ == module.__name__
    }
