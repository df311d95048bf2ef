"""Which rows and columns of each benchmark's table the manual shows."""

from typing import Final, NamedTuple


class Excerpt(NamedTuple):
    """A part of a table."""

    rows: str = ""
    """A regular expression for the start of a row, whose cells are joined by ``"; "``."""
    columns: tuple[str, ...] = ()
    """The headings to keep beside the first one. By default, all are kept."""


EXCERPTS: Final = {
    "backup": Excerpt(r"backup;|small calls|the next backup|`restore` into"),
    "backup-points": Excerpt(r"a point with|puts per second|their writes"),
    "embedded": Excerpt(
        r"one get|one synced put|100 |a transaction|a sorted page|a script",
        ("ringkv", "ringkv, shared", "diskcache", "sqlite3", "LMDB"),
    ),
    "failover": Excerpt(r"nothing|kill -9|freeze|rolling", ("gap, ms", "longest write, ms")),
    "fleet": Excerpt(
        columns=("successes a second", "failed, %", "unknown, %", "median latency, s")
    ),
    "growth": Excerpt(),
    "large-slot": Excerpt(
        r".*; (no fault|4 breaks)", ("faults", "seconds", "longest write, s", "source's peak, MiB")
    ),
    "mixtures": Excerpt(
        r"asyncio|HTTP|lock holder", ("blocking workers", "asyncio flood", "large batches")
    ),
    "overload": Excerpt(r".*: 5x", ("successes a second", "% of closed loop", "median latency, s")),
    "proxies": Excerpt(columns=("cores per node", "method", "offered, times that", "served")),
    "routines": Excerpt(
        r"upgrade|add a|remove a|replace a|node cut off;|full disk|all off",
        ("gap, ms", "longest write, ms"),
    ),
    "size-cold": Excerpt(r".*; (get,|sorted page)", ("workload", "calls a second")),
    "size-large": Excerpt(r"load, keys|(get|put|\w+ page), CPU|memory|files|index, build"),
    "size-node": Excerpt(
        r"(get|put|\w+ page), CPU|memory|files|index, build|(start.*|backup|join), s"
    ),
    "stalls": Excerpt(
        r"(blocking client|asyncio tasks|transactions|upload|watch|queues|backup);",
        ("lost", "one-way", "NAT timeout", "hung disk", "slow node"),
    ),
    "tables": Excerpt(r".*; (put|lookup|page)", ("call", "by hand", "table", "PostgreSQL")),
}
"""By the name of the block. The manual shows the whole of any other block."""
