"""The messages between a gateway and its Lua processes."""

from collections.abc import Sequence
from typing import Final, NamedTuple, Self

from kvstore.common.redis_keys import Head, Node, PageId
from kvstore.redis.storage.transaction import Changes

MEMORY_BYTES_MAX: Final = 64 * 1_048_576
"""Limit on a script's memory in Lua, on its reply, and on the arguments of one call."""

SPECULATIVE_RUN_S_MAX: Final = 0.5
"""Time limit of a speculative run: with wrong inputs, a correct script may never end."""


class State(NamedTuple):
    """The Redis data that one run of a Lua script gets as its input.

    With the same input, a script produces the same outcome.
    """

    heads: dict[bytes, Head | None]
    pages: dict[tuple[PageId, int], Node]
    """The tree pages, by page id and revision."""
    listings: dict[bytes, list[bytes]]
    """For each prefix, the names of all keys that start with it."""
    listeners: dict[bytes, int]
    """The number of subscribers of each channel."""

    @classmethod
    def empty(cls) -> Self:
        """Return a `State` (the input data of a Lua script) that is empty."""
        return cls(heads={}, pages={}, listings={}, listeners={})

    def add(self, other: Self) -> None:
        """Add the Redis data in `other` to this input of a Lua script, like `dict.update`."""
        self.heads.update(other.heads)
        self.pages.update(other.pages)
        self.listings.update(other.listings)
        self.listeners.update(other.listeners)


class Job(NamedTuple):
    """A request to a Lua process to run a script once. `now_ms` and `now_us` are Unix times."""

    source: bytes
    keys: Sequence[bytes]
    arguments: Sequence[bytes]
    protocol: int
    state: State
    seed: int
    now_ms: int
    now_us: int
    is_time_known: bool
    ttl_refusal: str
    run_s_max: float
    """Time limit of the run."""


class Needs(NamedTuple):
    """A Lua script's request to the Redis gateway for data, such as keys that it wants to read.

    The gateway replies with a `State`, which lacks any data that the gateway has not loaded.
    """

    names: set[bytes]
    pages: set[tuple[PageId, int]]
    prefixes: set[bytes]
    channels: set[bytes]

    @classmethod
    def nothing(cls) -> Self:
        """Return a `Needs` (the data that a Lua script asks for) that is empty."""
        return cls(names=set(), pages=set(), prefixes=set(), channels=set())

    def add(self, other: Self) -> None:
        """Merge `other` into this description of the data that a Lua script needs."""
        self.names.update(other.names)
        self.pages.update(other.pages)
        self.prefixes.update(other.prefixes)
        self.channels.update(other.channels)

    def without(self, state: State) -> Needs:
        """Return the keys, pages and key listings that were requested but are not in `state`."""
        return Needs(
            names={name for name in self.names if name not in state.heads},
            pages={page for page in self.pages if page not in state.pages},
            prefixes={prefix for prefix in self.prefixes if prefix not in state.listings},
            channels=set(),  # the gateway has subscriber counts in memory, so none needs loading
        )


class Guess(NamedTuple):
    """A message that tells the gateway which keys a script assumes are absent. It has no reply."""

    names: set[bytes]


class CursorQuestion(NamedTuple):
    """A Lua process's request to the Redis gateway to translate a SCAN cursor.

    If `about` is a cursor number, the reply is the scan position that it stands for. If `about` is
    a scan position, the reply is a new cursor number.
    """

    about: int | bytes


class Outcome(NamedTuple):
    """The result of running a Lua script once: its reply or error, read set and write set."""

    answer: bytes
    """The reply to the client, already encoded."""
    error: str | None
    """The error message, if the script has failed."""
    changes: Changes
    read: set[bytes]
    read_pages: dict[PageId, int]
