"""The booking cases: a transaction scans the five seats of a random flight, and writes one of them.

The keys have no tag, so ringkv must check in every slot that the flight has got no further seat.
All seats exist from the start, so that every round does the same work.
"""

import random
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from kvstore import AsyncClient, AsyncTransaction, Transaction
from tests.bench.common.figures import Timing
from tests.bench.common.loops import PhaseFailed, in_tasks, repeat
from tests.bench.speed.phases import Target, calling

BOOKING_TASKS: Final = 32
SEATS_PER_FLIGHT: Final = 5
FLIGHTS: Final = [f"seat:{number:04}:" for number in range(5_000)]
"""Enough that concurrent bookings seldom conflict."""
SEATS: Final = [f"{flight}{seat}" for flight in FLIGHTS for seat in range(SEATS_PER_FLIGHT)]


def any_seat() -> tuple[str, str]:
    """Return the prefix of a random flight, and the key of one of its seats."""
    flight = random.choice(FLIGHTS)
    return flight, f"{flight}{random.randrange(SEATS_PER_FLIGHT)}"


def next_ticket(tickets: Sequence[int]) -> int:
    """Return the value that a booking writes, given the values of the flight's seats."""
    if len(tickets) != SEATS_PER_FLIGHT:
        raise PhaseFailed(f"a scan found {len(tickets)} of {SEATS_PER_FLIGHT} seats")
    return max(tickets) + 1


def one_at_a_time(target: Target, seconds: float) -> Timing:
    """Make one booking after the other."""
    return repeat(lambda: target.client.transact(partial(_book, *any_seat())), seconds)


def from_tasks(target: Target, seconds: float) -> Timing:
    """Make bookings from many tasks that share one client."""

    def call(_: Target, client: AsyncClient) -> Awaitable[object]:
        return client.transact(partial(_async_book, *any_seat()))

    return in_tasks(calling(call, target), seconds, BOOKING_TASKS)


def _book(flight: str, seat: str, tx: Transaction) -> None:
    tx.put(seat, next_ticket([ticket for _, ticket in tx.scan(flight)]))


async def _async_book(flight: str, seat: str, tx: AsyncTransaction) -> None:
    tx.put(seat, next_ticket([ticket for _, ticket in await tx.scan(flight)]))


PHASES: Final[dict[str, Callable[[Target, float], Timing]]] = {
    "booking": one_at_a_time,
    f"booking-{BOOKING_TASKS}-tasks": from_tasks,
}
