"""The phases with sorted pages, for `scripts.speed.release`.

Nodes of 0.11 cache the keys of the pages that they have served, so a page's cost depends on earlier
pages. Each phase therefore has keys of its own. A function of `PAGE_PHASES` stores them, and
returns a function that runs one round. A round has a fixed number of calls, so that both clusters
hold the same keys, and no first visit is repeated.
"""

from __future__ import annotations

import random
import time
from dataclasses import replace
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

from scripts.common.figures import timing_of
from scripts.speed.phases import store_all

if TYPE_CHECKING:
    from collections.abc import Callable

    from scripts.common.figures import Timing
    from scripts.speed.phases import Target

CALLS: Final = 50
"""Number of pages or batches in a round."""
PAGE_KEYS: Final = 50
"""The mean length of a scan in YCSB E."""
PAGE_DISTANCE: Final = 2 * PAGE_KEYS
"""Keys from the start of one page to the next. Nodes read somewhat beyond the end of a page."""
BATCH_KEYS: Final = 100


def first_pages(target: Target, rounds: int) -> Callable[[], Timing]:
    """Read pages that were never read before. An operation is a page."""
    starts = _store_pages(target, "first:", rounds * CALLS)
    return partial(_round, lambda: _read_page(target, starts.pop()))


def repeated_pages(target: Target, rounds: int) -> Callable[[], Timing]:
    """Read pages that were read before. An operation is a page."""
    starts = _store_pages(target, "repeated:", CALLS)
    for start in starts:
        _read_page(target, start)
    return partial(_round, lambda: _read_page(target, random.choice(starts)))


def inserts_into_pages(target: Target, rounds: int) -> Callable[[], Timing]:
    """Put batches of new keys into a range that was just read. An operation is a key."""
    prefixes = (f"inserted:{number}:" for number in count())

    def insert(prefix: str) -> None:
        keys = [prefix + random.randbytes(6).hex() for _ in range(BATCH_KEYS)]
        target.client.put_many(dict.fromkeys(keys, target.value))

    def run() -> Timing:
        prefix = next(prefixes)
        found = [*target.client.scan(prefix, ordered=True)]
        assert not found
        return _round(partial(insert, prefix), BATCH_KEYS)

    return run


def _store_pages(target: Target, prefix: str, pages: int) -> list[str]:
    """Store the keys of this many pages, and return the first key of each, in random order."""
    keys = [f"{prefix}{number:07}" for number in range(pages * PAGE_DISTANCE)]
    store_all(replace(target, keys=keys))
    return random.sample(keys[::PAGE_DISTANCE], pages)


def _read_page(target: Target, start: str) -> None:
    page = [*target.client.scan(ordered=True, start=start, limit=PAGE_KEYS)]
    assert len(page) == PAGE_KEYS


def _round(call: Callable[[], None], keys_per_call: int = 1) -> Timing:
    latencies_s = []
    for _ in range(CALLS):
        begun = time.perf_counter()
        call()
        latencies_s.append(time.perf_counter() - begun)
    return timing_of(latencies_s, sum(latencies_s), keys_per_call)


PAGE_PHASES: Final[dict[str, Callable[[Target, int], Callable[[], Timing]]]] = {
    f"page-{PAGE_KEYS}-repeated": repeated_pages,
    f"page-{PAGE_KEYS}-first-visit": first_pages,
    f"insert-{BATCH_KEYS}-into-page": inserts_into_pages,
}
