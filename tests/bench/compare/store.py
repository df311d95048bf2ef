"""The interfaces of a store in the comparison.

An *entrant* is one way of using a store, for example with a certain client or durability. It has a
phase for each operation that it supports. Several entrants can share the processes of one store.
`promise` says what an answered operation guarantees. The report prints it beside the figures,
because stores that promise less are faster.
"""

import os
import random
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, Protocol

from tests.bench.common.figures import Timing

if TYPE_CHECKING:
    from pathlib import Path

    from tests.bench.compare.cases import Case

BULK_PREFIX: Final = "bulk:"
"""Prefix of the imported keys."""
CALL_TIMEOUT_S: Final = 1.0
"""Time limit of one attempt, for clients without a limit of their own."""


@dataclass(frozen=True)
class Load:
    """The keys and the value of a phase, the same for every store."""

    stored: Sequence[str]
    """All keys, each once, in random order."""
    drawn: Sequence[str]
    """The keys from which phases choose. Popular keys are in it more than once."""
    value: bytes
    numbers: Sequence[str] = ()
    """The accounts and seats that `Store.fill` stores too."""
    page_starts: Sequence[str] = ()
    """The first keys of the sorted pages to read."""
    pages_once: bool = False
    """Whether each sorted page is read exactly once, however long the phase is meant to take."""

    def draw(self, count: int) -> Sequence[str]:
        """Choose random keys. A slice of the shuffled list costs the client almost no time."""
        start = random.randrange(len(self.drawn) - count + 1)
        return self.drawn[start : start + count]


Phase = Callable[[Load, float], Timing]
"""Repeats an operation for this number of seconds."""


@dataclass(frozen=True)
class Entrant:
    """One way of using a store."""

    name: str
    client: str
    promise: str
    """What an answered write, and a read, guarantee."""
    phases: Mapping[str, Phase]
    """The phases by the names of their operations."""
    only_cases: Collection[str] | None = None
    """The names of the cases to run; None for all whose operation has a phase."""
    balances: Callable[[], Iterable[int]] | None = None
    """Reads the balances of all accounts. An entrant with transfers must have it."""

    def runs(self, case: Case) -> bool:
        """Return whether this entrant takes part in a case."""
        is_chosen = self.only_cases is None or case.name in self.only_cases
        return is_chosen and case.operation in self.phases


class Missing(Exception):
    """A store is not installed. The message says how to install it."""


class Store(Protocol):
    """The processes of one store."""

    name: str

    @property
    def version(self) -> str:
        """The version, for the report."""

    @property
    def pids(self) -> list[int]:
        """The ids of the running processes."""

    @property
    def entrants(self) -> list[Entrant]:
        """The entrants, which can be used while the store runs."""

    def start(self) -> None:
        """Start all processes, and return when they serve."""

    def stop(self) -> None:
        """Stop all processes, whatever their state. May be called twice."""

    def fill(self, load: Load) -> None:
        """Store every key once."""


class BulkStore(Store, Protocol):
    """A store that is also compared with very many keys. It can be restarted."""

    def prepare_import(self, entries: Iterable[tuple[str, bytes]]) -> None:
        """Write the files for the import. The store is running."""

    def load_prepared(self) -> None:
        """Run the store's own import command until its data is as durable as it can be."""

    def kill(self) -> None:
        """Kill all processes at once."""

    def scan(self) -> int:
        """Read every key with its value, and return their number."""


class Caller(Protocol):
    """A caller with its own client. Its methods raise whatever the client raises."""

    def put(self, key: str, value: bytes) -> object:
        """Write a value, and return when it is acknowledged."""

    def get(self, key: str) -> bytes | None:
        """Read a value, or None if the key does not exist."""

    def close(self) -> None:
        """Close the client."""


class FaultStore(Store, Protocol):
    """A store that continues to serve when one of its processes is lost."""

    def caller(self) -> Caller:
        """Make a caller that knows all processes."""

    def leader_pid(self) -> int:
        """Return the id of a process that callers need."""


def executable(
    name: str, package: str, also_in: Sequence[Path] = (), installer: str = "apt-get install"
) -> str:
    """Return the path of a command, which is on the PATH or in one of the folders ``also_in``.

    Raises:
        Missing: The command is not installed.
    """
    found = shutil.which(name, path=os.pathsep.join([*os.get_exec_path(), *map(str, also_in)]))
    if found is None:
        raise Missing(f"{name} is not installed: {installer} {package}")
    return found


def library_missing(name: str, library: str) -> Missing:
    """Make the error for a store whose Python client is not installed."""
    return Missing(f"{name} needs the Python package {library}: make bench installs it")
