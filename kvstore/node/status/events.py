"""Merges the events of all nodes into one timeline of the cluster.

Every node records when another node dies and returns. The timeline has one event for each failure,
with its duration. Records of the same failure are merged, and so are those of nodes that failed
together.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable

MERGE_WITHIN_MS: Final = 10_000
"""Failures within this time are merged into one event. All nodes notice a failure within it."""

EVENTS_MAX: Final = 100


class Event(msgspec.Struct, frozen=True):
    """An entry in the cluster's timeline; ``level`` is "good", "warning" or "problem".

    An event about a node's downtime also has the name of the ``node`` and its ``state``.
    ``until_ms`` is when the downtime ended, or None while the node is still down.
    """

    at_ms: int
    level: str
    text: str
    node: str = ""
    state: str = ""
    until_ms: int | None = None


def merge_events(events: Iterable[Event]) -> list[Event]:
    """Merge the events that all nodes recorded into one timeline, newest first.

    Duplicates are combined, and so are the downtimes of nodes that failed together. At most
    `EVENTS_MAX` events are returned.
    """
    absences: list[dict[str, Event]] = []
    told: dict[str, Event] = {}
    others: list[Event] = []
    for event in sorted(events, key=lambda event: event.at_ms):
        if event.state:
            _add_absence(absences, event)
        elif event.text not in told or event.at_ms - told[event.text].at_ms > MERGE_WITHIN_MS:
            told[event.text] = event
            others.append(event)
    found = [*others, *map(_absence, absences)]
    return sorted(found, key=lambda event: -event.at_ms)[:EVENTS_MAX]


def _add_absence(absences: list[dict[str, Event]], event: Event) -> None:
    """Add a node's downtime event to ``absences``, a list of groups of nodes that failed together.

    Each group maps node names to events. If ``event`` reports a downtime that is already listed,
    the two events are merged. Otherwise it joins a group that entered the same state at most
    `MERGE_WITHIN_MS` earlier, or starts a new group.
    """
    for group in reversed(absences):
        known = group.get(event.node)
        if known is not None:
            end = known.until_ms if known.until_ms is not None else event.at_ms
            if event.at_ms <= end + MERGE_WITHIN_MS:
                ends = [one.until_ms for one in (known, event) if one.until_ms is not None]
                group[event.node] = msgspec.structs.replace(known, until_ms=max(ends, default=None))
                return
            break
        first = next(iter(group.values()))
        if first.state == event.state and event.at_ms - first.at_ms <= MERGE_WITHIN_MS:
            group[event.node] = event
            return
    absences.append({event.node: event})


def _absence(group: dict[str, Event]) -> Event:
    """Combine the downtime events in ``group``, which are keyed by node name, into one event."""
    events = list(group.values())
    ends = [event.until_ms for event in events]
    is_over = None not in ends
    names = sorted(group)
    if len(names) == 1:
        listed = names[0]
        verb = "was" if is_over else "is"
    else:
        listed = f"{', '.join(names[:-1])} and {names[-1]}"
        verb = "were" if is_over else "are"
    until_ms = max(end for end in ends if end is not None) if is_over else None
    first = events[0]
    return msgspec.structs.replace(
        first, text=f"{listed} {verb} {first.state}", node=" ".join(names), until_ms=until_ms
    )
