"""The ring of consistent hashing: virtual nodes in the order of their tokens.

Consistent hashing (Karger et al., 1997) places every node at many pseudo-random points of a circle
of 64-bit tokens. Each slot has a point there too, and finds its owners clockwise from it. The
points of a node depend on its seat alone, so a new node moves no other.

Random points load the nodes unevenly. `placement.assign` corrects that: it skips nodes that already
hold their share.
"""

from collections.abc import Iterator, Mapping

import mmh3
from sortedcontainers import SortedList

Seat = int
"""A node's number on the ring and in the table of owners, 1 to 65,535."""

TOKEN_BITS = 64

SEAT_BITS = 16

_SEAT_MASK = 2**SEAT_BITS - 1
_CIRCUMFERENCE = 1 << (TOKEN_BITS + SEAT_BITS)


class Ring:
    """A consistent hash ring: a sorted list of virtual nodes.

    Each virtual node is stored as one integer. The high bits are its position on the ring, and the
    low bits are the number (`Seat`) of the real node that it stands for.

    Args:
        counts: For each real node, its number of virtual nodes; at least one.
        slot_count: Number of slots. They lie on the ring at equal distances.
    """

    def __init__(self, counts: Mapping[Seat, int], slot_count: int) -> None:
        assert all(count > 0 for count in counts.values())
        self._counts = dict(counts)
        self._arc = _CIRCUMFERENCE // slot_count
        self._points: SortedList[int] = SortedList(
            point for seat in counts for point in self._points_of(seat)
        )

    def distance(self, slot: int) -> int:
        """Return the distance from a slot clockwise to the next virtual node.

        The ring must not be empty.
        """
        start = slot * self._arc
        first: int = self._points[self._points.bisect_left(start) % len(self._points)]
        return (first - start) % _CIRCUMFERENCE

    def walk(self, slot: int) -> Iterator[Seat]:
        """Yield each real node once, in clockwise order from the slot's position on the ring.

        Finding the first node takes O(log n) time for n virtual nodes.
        """
        start = slot * self._arc
        seen: set[Seat] = set()
        for points in (self._points.irange(start), self._points.irange(maximum=start - 1)):
            for point in points:
                seat = point & _SEAT_MASK
                if seat not in seen:
                    seen.add(seat)
                    yield seat
                    if len(seen) == len(self._counts):
                        return

    def points(self) -> list[tuple[float, Seat]]:
        """Return the virtual nodes in order: each one's position from 0 to 1, and its real node."""
        return [(point / _CIRCUMFERENCE, point & _SEAT_MASK) for point in self._points]

    def _points_of(self, seat: Seat) -> Iterator[int]:
        name = seat.to_bytes(SEAT_BITS // 8, "big")
        for number in range(self._counts[seat]):
            token = mmh3.hash64(name, number, signed=False)[0]
            yield token << SEAT_BITS | seat
