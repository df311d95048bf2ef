"""A portable `select.poll`, emulated with `selectors` where it is missing.

Windows has no `select.poll`, and eventlet removes it because it would block all green threads.
"""

import select
import selectors
from typing import Final, Protocol

READABLE: Final = 1
WRITABLE: Final = 4
"""Event masks with the same values as ``select.POLLIN`` and ``select.POLLOUT``."""


class Poller(Protocol):
    """The part of `select.poll` that the client uses. Descriptors are integers."""

    def register(self, descriptor: int, events: int, /) -> None:
        """Watch a descriptor for events."""

    def modify(self, descriptor: int, events: int, /) -> None:
        """Change the events that a descriptor is watched for."""

    def unregister(self, descriptor: int, /) -> None:
        """Stop watching a descriptor."""

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        """Return the descriptors that are ready, with their events."""


def make_poller() -> Poller:
    """Return a poller that suits the platform."""
    return select.poll() if hasattr(select, "poll") else _SelectorPoller()


class _SelectorPoller:
    """A `Poller` built on `selectors`, for platforms without `select.poll`."""

    def __init__(self) -> None:
        self._events: dict[int, int] = {}

    def register(self, descriptor: int, events: int, /) -> None:
        self._events[descriptor] = events

    modify = register

    def unregister(self, descriptor: int, /) -> None:
        del self._events[descriptor]

    def poll(self, timeout_ms: float, /) -> list[tuple[int, int]]:
        with selectors.DefaultSelector() as selector:
            for descriptor, events in self._events.items():
                selector.register(
                    descriptor,
                    (selectors.EVENT_READ if events & READABLE else 0)
                    | (selectors.EVENT_WRITE if events & WRITABLE else 0),
                )
            return [
                (
                    key.fd,
                    (READABLE if ready & selectors.EVENT_READ else 0)
                    | (WRITABLE if ready & selectors.EVENT_WRITE else 0),
                )
                for key, ready in selector.select(timeout_ms / 1_000)
            ]
