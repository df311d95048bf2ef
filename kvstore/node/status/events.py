"""Merges the events of all nodes into one timeline of the cluster.

Every node records when another node dies and returns. The timeline has one event for each failure,
with its duration. Records of the same failure are merged, and so are those of nodes that failed
together and returned together.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

MERGE_WITHIN_MS: Final = 10_000
"""All nodes record the same change within this time."""

TOGETHER_MS: Final = 2_000
"""Downtimes of several nodes share an event if their starts and ends differ by at most this."""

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


def merge_events(histories: Iterable[Iterable[Event]]) -> list[Event]:
    """Merge the events that each node has recorded into one timeline, newest first.

    Duplicates are combined, and so are the downtimes of nodes that failed and returned together. At
    most `EVENTS_MAX` events are returned.
    """
    records = [(observer, event) for observer, events in enumerate(histories) for event in events]
    records.sort(key=lambda record: record[1].at_ms)
    told: dict[str, Event] = {}
    others: list[Event] = []
    for _, event in records:
        if event.state:
            continue
        if event.text not in told or event.at_ms - told[event.text].at_ms > MERGE_WITHIN_MS:
            told[event.text] = event
            others.append(event)
    groups: list[list[Event]] = []
    for downtime in _downtimes(record for record in records if record[1].state):
        group = next((group for group in groups if _are_together(group[0], downtime)), None)
        if group is None:
            groups.append([downtime])
        else:
            group.append(downtime)
    found = [*others, *map(_absence, groups)]
    return sorted(found, key=lambda event: -event.at_ms)[:EVENTS_MAX]


def _downtimes(records: Iterable[tuple[int, Event]]) -> list[Event]:
    """Return one event for each downtime, given all observers' records in the order of time.

    Two records of one observer are two downtimes. A downtime ends when the first observer sees the
    node again, because the other observers may be down themselves by then.
    """
    downtimes: list[Event] = []
    newest: dict[tuple[str, str], tuple[int, set[int]]] = {}  # index and observers, by node, state
    for observer, event in records:
        index, observers = newest.get((event.node, event.state), (0, set()))
        if observers and observer not in observers:
            known = downtimes[index]
            if known.until_ms is None or event.at_ms <= known.until_ms + MERGE_WITHIN_MS:
                ends = [one.until_ms for one in (known, event) if one.until_ms is not None]
                downtimes[index] = msgspec.structs.replace(known, until_ms=min(ends, default=None))
                observers.add(observer)
                continue
        newest[event.node, event.state] = len(downtimes), {observer}
        downtimes.append(event)
    return downtimes


def _are_together(first: Event, later: Event) -> bool:
    """Return whether two downtimes overlap, and begin and end at about the same time."""
    if first.state != later.state or later.at_ms - first.at_ms > TOGETHER_MS:
        return False
    if first.until_ms is None or later.until_ms is None:
        return first.until_ms == later.until_ms
    return later.at_ms < first.until_ms and abs(later.until_ms - first.until_ms) <= TOGETHER_MS


def _absence(events: list[Event]) -> Event:
    """Combine the downtimes of nodes that failed together into one event."""
    ends = [event.until_ms for event in events]
    is_over = None not in ends
    names = sorted({event.node for event in events})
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
