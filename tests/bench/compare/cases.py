"""The cases of the comparison: an operation with a size of values and a popularity of keys.

The main cases have values of 100 bytes, and all keys are equally popular. The other cases change
one of the two, and those of YCSB both. Every store gets the same keys and values, from one seed.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import accumulate
from typing import Final

from tests.bench.common.loops import TASKS, PhaseFailed
from tests.bench.compare.bookings import BOOKING_TASKS, SEATS
from tests.bench.compare.store import Load
from tests.bench.compare.transfers import ACCOUNTS, TRANSFER_TASKS

SEED: Final = 7
ZIPF_EXPONENT: Final = 0.99
"""The same as in YCSB. With 100,000 keys, the most popular one gets 8 % of all calls."""
ZIPF_DRAWS: Final = 100_000
STORED_BYTES_MAX: Final = 64 * 1024 * 1024
"""The most bytes of larger values to store. Otherwise, storing them would take an hour."""
STORED_KEYS_MIN: Final = 200
PAGE_KEYS: Final = 100
PAGE_DISTANCE_KEYS: Final = 2 * PAGE_KEYS
"""Pages begin this far apart, because the nodes of ringkv read beyond the end of a page."""
YCSB_TASKS: Final = 32
YCSB_VALUE_BYTES: Final = 1_000


@dataclass(frozen=True)
class Case:
    """One row of the comparison."""

    name: str
    operation: str
    value_bytes: int = 100
    zipf: bool = False
    has_tag: bool = False
    """Whether all keys share a tag, so that ringkv stores them in one slot."""
    during_compaction: bool = False
    """Whether large values are written first, so that the store compacts its files meanwhile."""
    first_visits: bool = False
    """Whether each round has sorted pages that no earlier phase has read."""

    @property
    def by_p99(self) -> bool:
        """Whether the stores are compared by their P99 instead of their rate."""
        return self.operation.endswith("-half-peak")

    @property
    def uses_index(self) -> bool:
        """Whether ringkv would start its ordered index if this case went on for long enough."""
        has_scans = self.operation.startswith(("sorted-page", "booking", "ycsb-E"))
        return has_scans and not self.has_tag

    @property
    def needs_wrk(self) -> bool:
        """Whether wrk makes the load."""
        return self.operation.startswith("http-")


SORTED_PAGE: Final = f"sorted-page-{PAGE_KEYS}"
REPEATED_PAGE: Final = f"{SORTED_PAGE}-repeated"
MAIN: Final = [
    Case(name, name)
    for name in (
        "put",
        "get",
        "put_many-100",
        "get_many-100",
        f"put-{TASKS}-tasks",
        f"get-{TASKS}-tasks",
        f"incr-one-key-{TASKS}-tasks",
        "transfer",
        "transfer-one-tag",
        f"transfer-{TRANSFER_TASKS}-tasks",
        f"transfer-one-tag-{TRANSFER_TASKS}-tasks",
        "booking",
        f"booking-{BOOKING_TASKS}-tasks",
        "http-put",
        "http-get",
        "put-half-peak",
        "get-half-peak",
    )
] + [
    Case(SORTED_PAGE, SORTED_PAGE, first_visits=True),
    Case(REPEATED_PAGE, SORTED_PAGE),
    Case(f"{SORTED_PAGE}-one-tag", SORTED_PAGE, has_tag=True),
]
YCSB: Final = [
    Case(
        name=f"ycsb-{workload}{callers}",
        operation=f"ycsb-{workload[0]}{callers}",
        value_bytes=YCSB_VALUE_BYTES,
        zipf=True,
        has_tag=workload.endswith("one-tag"),
    )
    for callers in ("", f"-{YCSB_TASKS}-tasks")
    for workload in ("A", "B", "C", "D", "E", "E-one-tag", "F")
]
VARIED: Final = ("get", f"get-{TASKS}-tasks", "put", f"put-{TASKS}-tasks")
"""Gets come first, so that they do not run during the compaction that the puts cause."""
SIZES: Final = [
    *(Case(f"{name}-zipf", name, zipf=True) for name in VARIED),
    *(Case(f"{name}-1KiB", name, value_bytes=1_024) for name in VARIED),
    *(Case(f"{name}-64KiB", name, value_bytes=65_536) for name in VARIED),
    Case("put-during-compaction", "put", during_compaction=True),
]
"""In the order of the run. Large values come last, because their compaction takes longest."""
TABLES: Final = {"main": MAIN, "ycsb": YCSB, "sizes": SIZES}
CASES: Final = {case.name: case for case in (*MAIN, *YCSB, *SIZES)}
ONE_SLOT_CASES: Final = frozenset(
    case.name
    for case in (*MAIN, *YCSB)
    if not (case.by_p99 or case.needs_wrk or "one-tag" in case.name or "one-key" in case.name)
)
"""The cases that ringkv also runs with one slot. Those with one tag or key use one slot anyway."""
INDEX_CASES: Final = frozenset(name for name, case in CASES.items() if case.uses_index)
"""The cases that ringkv runs on a cluster of their own, whose ordered index is ready."""


@cache
def make_load(case: Case, keys: int) -> Load:
    """Make the keys and the value of a case. Equal arguments give equal results."""
    rng = random.Random(SEED)
    keys_max = keys if case.value_bytes == 100 else STORED_BYTES_MAX // case.value_bytes
    count = max(STORED_KEYS_MIN, min(keys, keys_max))
    prefix = "bench" if case.value_bytes == 100 else f"bench{case.value_bytes}"
    if case.has_tag:
        prefix = f"{{{prefix}}}"
    stored = [f"{prefix}:{number:06}" for number in range(count)]
    rng.shuffle(stored)
    value = rng.randbytes(case.value_bytes)
    if not case.zipf:
        return Load(stored, stored, value)
    weights = zipf_weights(count)
    return Load(stored, rng.choices(stored, cum_weights=weights, k=ZIPF_DRAWS), value)


def loads_to_fill(cases: Sequence[Case], keys: int) -> list[Load]:
    """Return loads that together have each key of these cases once."""
    distinct = {(case.value_bytes, case.has_tag): case for case in cases}
    first, *rest = (make_load(case, keys) for case in distinct.values())
    if any(case.operation.startswith(("transfer", "booking")) for case in cases):
        first = replace(first, numbers=ACCOUNTS + SEATS)
    return [first, *rest]


def loads_of_round(case: Case, keys: int, number: int, rounds: int) -> tuple[Load, Load]:
    """Return the load of the warm-up, and the load that is measured.

    Sorted pages are divided into groups, each spread evenly over the keys. One is for warm-ups and
    repeated pages, and each round has another for its first visits.

    Raises:
        PhaseFailed: There are fewer pages than groups.
    """
    load = make_load(case, keys)
    if case.operation != SORTED_PAGE:
        return load, load
    starts = sorted(load.stored)[: 1 - PAGE_KEYS : PAGE_DISTANCE_KEYS]
    groups = rounds + 1
    warm_up = replace(load, page_starts=starts[::groups])
    if not case.first_visits:
        return warm_up, warm_up
    if len(starts) < groups:
        raise PhaseFailed(f"first visits need --keys {groups * PAGE_DISTANCE_KEYS} or more")
    return warm_up, replace(warm_up, page_starts=starts[number + 1 :: groups], pages_once=True)


@cache
def zipf_weights(count: int) -> list[float]:
    """Return the cumulative weights of this many keys, the most popular key first."""
    return list(accumulate(1 / rank**ZIPF_EXPONENT for rank in range(1, count + 1)))


def prefix_of(key: str) -> str:
    """Return the prefix that a key shares with the other keys of its load."""
    return key.partition(":")[0] + ":"
