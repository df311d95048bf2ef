"""Phrases for diagnoses: lists of names, and shares of keys."""

from collections.abc import Sequence
from typing import Final

from kvstore.node.status.cluster_report import ClusterReport

NAMES_MAX: Final = 4
"""Limit on the node names in a sentence. Longer lists are shortened."""


def slots_named(numbers: Sequence[int]) -> str:
    noun = "slots" if len(numbers) > 1 else "slot"
    return f"{noun} {join_names([*map(str, numbers)])}"


def unusable_keys(report: ClusterReport) -> str:
    if report.slots.stopped >= report.slot_count:
        return "No key can be used"
    return f"{share_of_keys(report.slots.stopped, report.slot_count)} cannot be used"


def share_of_keys(slots: int, slot_count: int) -> str:
    """Describe the share of keys in this number of slots, as the start of a sentence.

    >>> [share_of_keys(slots, 4_096) for slots in (4_096, 1_229, 7)]
    ['All keys', '30 % of the keys', 'Less than 1 % of the keys']
    """
    if slots >= slot_count:
        return "All keys"
    percent = min(round(100 * slots / slot_count), 99)
    return f"{percent} % of the keys" if percent else "Less than 1 % of the keys"


def names_with_is_or_are(names: Sequence[str]) -> str:
    return f"{join_names(names)} {'is' if len(names) == 1 else 'are'}"


def join_names(names: Sequence[str]) -> str:
    """List names in a sentence.

    >>> join_names(["n1"]), join_names(["n1", "n2", "n3"])
    ('n1', 'n1, n2 and n3')
    >>> join_names([f"n{n}" for n in range(1, 10)])
    'n1, n2, n3 and 6 others'
    """
    if len(names) > NAMES_MAX:
        return f"{', '.join(names[: NAMES_MAX - 1])} and {len(names) - NAMES_MAX + 1} others"
    return " and ".join([", ".join(names[:-1]), names[-1]] if len(names) > 1 else names)
