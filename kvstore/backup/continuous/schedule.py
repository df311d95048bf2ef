"""When a continuous backup takes a round, a base or a new chain, and which bases it keeps."""

from collections.abc import Sequence
from typing import Final

DAY_S: Final = 86_400

GAP_S: Final = 60
"""A point that is late by more than this follows a gap."""

COLLECTION_S: Final = 20
"""The time without a snapshot that nodes need to collect the replaced large values of all slots."""

RETRY_S_MIN: Final = 10
RETRY_S_MAX: Final = 60
"""Each failed snapshot has delayed writes, so attempts become rarer."""

BASE_INTERVAL_S_MIN: Final = 3_600
"""Bounds the number of bases of a small and busy store, and the attempts after a failed base."""

POINTS_PER_BASE: Final = 8_640
CHANGED_BYTES_MIN: Final = 64 << 20

FILE_CHECK_INTERVALS: Final = 350
FILE_CHECK_S_MAX: Final = 3_500
"""With the time for the check itself, a deleted file is found within 360 intervals and an hour."""

FREE_CHAINS: Final = 3
CHAIN_WAIT_S_MIN: Final = 60
CHAIN_WAIT_S_MAX: Final = 7_200
"""Each chain begins with a full copy, so a crash loop would otherwise fill the folder."""


def pause_s(every_s: float, took_s: float, failures: int) -> float:
    """Return the pause after a round; ``failures`` counts the failed rounds in a row.

    >>> pause_s(10, took_s=1, failures=0), pause_s(10, took_s=8, failures=0)
    (9, 8)
    >>> [pause_s(10, 1, failures) for failures in (1, 2, 3, 4, 5_000)]
    [10, 20, 40, 60, 60]
    """
    if failures:
        return _doubled(min(every_s, RETRY_S_MIN), failures - 1, RETRY_S_MAX)
    return max(every_s - took_s, min(took_s, COLLECTION_S))


def file_check_s(every_s: float) -> float:
    """Return the time between two checks for deleted files.

    >>> file_check_s(1), file_check_s(10), file_check_s(DAY_S)
    (350, 3500, 3500)
    """
    return min(FILE_CHECK_INTERVALS * every_s, FILE_CHECK_S_MAX)


def is_base_due(age_s: float, points: int, changed_bytes: int, base_bytes: int | None) -> bool:
    """Return whether the deltas since the last base justify a new one.

    ``base_bytes`` is None if the last base has failed.
    """
    if age_s < BASE_INTERVAL_S_MIN:
        return False
    if base_bytes is None:
        return True
    outweighs_base = changed_bytes >= max(base_bytes, CHANGED_BYTES_MIN)
    return age_s >= DAY_S or points >= POINTS_PER_BASE or outweighs_base


def chain_wait_s(ages_s: Sequence[float]) -> float:
    """Return how long a new chain must wait, given how long ago the earlier chains began.

    >>> chain_wait_s([30, 20]), chain_wait_s([30, 20, 10]), chain_wait_s([400, 30, 20, 10])
    (0, 50, 110)
    >>> chain_wait_s([90_000, 20, 10]), chain_wait_s([-500, 20, 10]), chain_wait_s([0] * 99)
    (0, 0, 7200)
    """
    recent = [age_s for age_s in ages_s if 0 <= age_s < DAY_S]
    if len(recent) < FREE_CHAINS:
        return 0
    interval_s = _doubled(CHAIN_WAIT_S_MIN, len(recent) - FREE_CHAINS, CHAIN_WAIT_S_MAX)
    return max(interval_s - min(recent), 0)


def oldest_kept(times_s: Sequence[float], keep_s: float) -> int:
    """Return the index of the newest base that is at least ``keep_s`` old, or else 0.

    A base's age is the sum of the intervals from it to the newest base, each counted as zero to one
    day. So neither a wrong clock nor a long outage expires everything.
    """
    index = len(times_s) - 1
    age_s = 0.0
    while index > 0 and age_s < keep_s:
        age_s += min(max(times_s[index] - times_s[index - 1], 0), DAY_S)
        index -= 1
    return index


def _doubled(first: float, times: int, limit: float) -> float:
    return min(first * (1 << min(times, 32)), limit)
