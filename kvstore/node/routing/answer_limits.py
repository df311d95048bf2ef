"""Keeps the data that is read for one request within the size of an answer."""

from collections.abc import Sequence

from kvstore.cluster.operations import Found, Page, Result
from kvstore.node.routing.pending_request import ANSWER_BYTES_MAX, NO_ROOM, PendingRequest, Ticket

DATA_RESULTS = frozenset((Found, Page))


def within_answer_limits(tickets: list[Ticket], results: Sequence[Result]) -> list[Result]:
    """Count forwarded reads like local ones, and replace those of a full answer with `NO_ROOM`.

    Otherwise a request could collect `ANSWER_BYTES_MAX` from each node for each of its slices.
    An answer fills in the order of its operations, so a late result can displace earlier arrivals.
    """
    for (pending, _), result in zip(tickets, results, strict=True):
        pending.read_bytes += _data_bytes(result)
    full = {pending for pending, _ in tickets if pending.read_bytes > answer_limit(pending)}
    if not full:
        return [*results]
    arriving = dict(zip(tickets, results, strict=True))
    for pending in full:
        room_bytes = answer_limit(pending)
        for index, present in enumerate(pending.results):
            size = _data_bytes(present or arriving.get((pending, index)))
            if size and room_bytes < 0:
                if present is None:
                    arriving[pending, index] = NO_ROOM
                else:
                    pending.results[index] = NO_ROOM
            room_bytes -= size
    return [arriving[ticket] for ticket in tickets]


def answer_limit(pending: PendingRequest) -> int:
    return pending.lower_answer_limit or ANSWER_BYTES_MAX


def _data_bytes(result: Result | None) -> int:
    if type(result) is Found:
        return len(result.record)
    return sum(map(len, result.records)) if type(result) is Page else 0
