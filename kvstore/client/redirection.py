"""Redirects clients that were created without a URL to another store during a test.

A program usually makes its client when it is imported, long before a fixture can set
``KVSTORE_URL``. File systems, registries and recipes keep that same object. So the object is
patched in place with the core and the driver of a substitute client. Its original driver refuses
all calls meanwhile, because open files still refer to that driver.
"""

from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

from kvstore.client.address import parse_url

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from kvstore.client import AsyncClient, AsyncWatch, Client, Watch

WITHOUT_ADDRESS: Final[WeakKeyDictionary[Client | AsyncClient, Callable[..., Any]]] = (
    WeakKeyDictionary()
)
"""The clients that were made without an address, each with the function that made it."""

_substitutes: Final[WeakKeyDictionary[Client | AsyncClient, Client | AsyncClient]] = (
    WeakKeyDictionary()
)
"""The substitute for each redirected client. Substitutes outlive a test, because a fixture that
several tests share may hold a watch or an open file."""


@contextmanager
def redirected(url: str) -> Iterator[Callable[[], None]]:
    """Temporarily redirect existing clients to the cluster at `url`, for a ``with`` block.

    Only clients that were created without a URL are redirected. Their open watches are closed,
    because a watch cannot resume in another cluster. The block gets a function that makes them
    usable again, after a test has closed one or its event loop.
    """
    seeds = parse_url(url).seeds
    clients: list[Client | AsyncClient] = []

    def substitute(client: Client | AsyncClient) -> Client | AsyncClient:
        other = _substitutes.get(client)
        if other is None or other._core.table.seeds != seeds or _has_ended(other):
            other = WITHOUT_ADDRESS[client](url, timeout=client._driver.timeout)
            _substitutes[client] = other
        return other

    def renew() -> None:
        for client in filter(_has_ended, clients):
            vars(client).update(vars(substitute(client)))

    with ExitStack() as undo:
        for reference in WITHOUT_ADDRESS.keyrefs():  # a copy: other threads may make clients
            client = reference()
            if client is None or client._driver._closed or client._core.table.seeds == seeds:
                continue
            undo.enter_context(_replaced(client, substitute(client)))
            clients.append(client)
        yield renew


def answer_count() -> int:
    """Return a number that changes whenever a node answers a client without an address."""
    clients = filter(None, (reference() for reference in WITHOUT_ADDRESS.keyrefs()))
    return sum(client._core.table._answers for client in clients)


def _has_ended(client: Client | AsyncClient) -> bool:
    """Whether the client or its event loop was closed, for example by an earlier test."""
    loop: Any = getattr(client._driver, "_loop", None)
    return client._driver._closed or (hasattr(loop, "is_closed") and loop.is_closed())


@contextmanager
def _replaced(client: Client | AsyncClient, other: Client | AsyncClient) -> Iterator[None]:
    own = {name: vars(client)[name] for name in vars(other)}
    driver = client._driver
    vars(client).update(vars(other))
    driver._closed = True
    try:
        watches: list[Watch | AsyncWatch] = [*driver._watches]
        for watch in watches:
            watch.close()
        yield
    finally:
        driver._closed = False
        vars(client).update(own)
