"""The phases that depend on the ordered index, for `tests.bench.speed.side_by_side`.

A function of `PAGE_PHASES` prepares a phase, and returns a function that runs one round. Such a
round has a fixed number of calls, so that all clusters read the same pages and hold as many keys.

A page may be cheaper if it was read before: its blocks are cached, and 0.11 also cached its keys.
So the pages are divided into groups. One is repeated, and each round has another for first visits.
"""

import random
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from kvstore.client import Client
from tests.bench.common.figures import Timing, timing_of
from tests.bench.common.loops import PhaseFailed
from tests.bench.speed.phases import VALUE, Target

type Round = Callable[[], Timing]


CALLS: Final = 50
"""Number of batches or prefixes in a round."""
PAGE_KEYS: Final = 100
PAGE_DISTANCE: Final = 2 * PAGE_KEYS
"""Keys from the start of one page to the next. Nodes read somewhat beyond the end of a page."""
BATCH_KEYS: Final = 100
PREFIX_KEYS: Final = 5


def first_pages(target: Target, rounds: int) -> Round:
    """Read pages that were never read before. An operation is a page."""
    _, *groups = page_groups(target.keys, rounds)
    return lambda: _timed(partial(_read_page, target.client), groups.pop())


def repeated_pages(target: Target, rounds: int) -> Round:
    """Read pages that were read before. An operation is a page."""
    starts, *_ = page_groups(target.keys, rounds)
    run = partial(_timed, partial(_read_page, target.client), starts)
    run()
    return run


def short_prefixes(target: Target, rounds: int) -> Round:
    """Read prefixes with a few keys in order, each for the first time. An operation is a prefix."""
    prefixes = [f"few:{number:05}:" for number in range(rounds * CALLS)]
    keys = [f"{prefix}{number}" for prefix in prefixes for number in range(PREFIX_KEYS)]
    target.client.put_many(dict.fromkeys(keys, target.value))
    random.shuffle(prefixes)

    def read(prefix: str) -> None:
        rows = [*target.client.scan(prefix, ordered=True)]
        assert len(rows) == PREFIX_KEYS

    return lambda: _timed(read, [prefixes.pop() for _ in range(CALLS)])


def inserts(target: Target, rounds: int) -> Round:
    """Put batches of new keys. An operation is a key."""
    return insert_rounds(target.client, rounds, batches=CALLS, batch_keys=BATCH_KEYS)


def insert_rounds(client: Client, rounds: int, *, batches: int, batch_keys: int) -> Round:
    """Prepare rounds that each put this many batches of new, random keys."""

    def new_batch() -> dict[str, bytes]:
        return {f"new:{random.getrandbits(64):016x}": VALUE for _ in range(batch_keys)}

    prepared = [[new_batch() for _ in range(batches)] for _ in range(rounds)]
    return lambda: _timed(client.put_many, prepared.pop(), batch_keys)


def page_groups(keys: Sequence[str], rounds: int) -> list[list[str]]:
    """Return the first keys of the pages, in one more group than there are rounds.

    Raises:
        PhaseFailed: There are fewer pages than groups.
    """
    starts = sorted(keys)[: 1 - PAGE_KEYS : PAGE_DISTANCE]
    groups = rounds + 1
    if len(starts) < groups:
        raise PhaseFailed(f"{rounds} rounds of pages need {groups * PAGE_DISTANCE:,} keys or more")
    return [starts[number::groups] for number in range(groups)]


def _read_page(client: Client, start: str) -> None:
    page = [*client.scan(ordered=True, start=start, limit=PAGE_KEYS)]
    assert len(page) == PAGE_KEYS


def _timed[T](
    call: Callable[[T], object], arguments: Sequence[T], keys_per_call: int = 1
) -> Timing:
    """Make one call for each argument."""
    latencies_s = []
    for argument in arguments:
        begun = time.perf_counter()
        call(argument)
        latencies_s.append(time.perf_counter() - begun)
    return timing_of(latencies_s, sum(latencies_s), keys_per_call)


FIRST_PAGE: Final = f"page-{PAGE_KEYS}-first-visit"
REPEATED_PAGE: Final = f"page-{PAGE_KEYS}-repeated"
SHORT_PREFIX: Final = f"sorted-prefix-{PREFIX_KEYS}"
INSERTS: Final = f"insert-{BATCH_KEYS}"
PAGE_PHASES: Final[dict[str, Callable[[Target, int], Round]]] = {
    FIRST_PAGE: first_pages,
    REPEATED_PAGE: repeated_pages,
    SHORT_PREFIX: short_prefixes,
    INSERTS: inserts,
}
