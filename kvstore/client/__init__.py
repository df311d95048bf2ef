"""The Python library: a blocking and an asyncio client over one core without I/O.

Each operation is a generator, called a flow, in `flows`, `many` or `scanning`. `core` chooses the
node and the operation id, and decides whether a reply is final. A `driver` runs the flows, and the
modules in `transport` deliver their requests. `lowlevel` exports the internals that recipes,
backups and the Redis gateway need to build their own operations.
"""

from typing import TYPE_CHECKING

from kvstore.client.core import ClientCore
from kvstore.client.exchange import AsyncTransport, Transport
from kvstore.client.flows import UNCONDITIONAL, Consistency
from kvstore.client.large_values.files import ValueReader, ValueWriter
from kvstore.client.mapping import KeyMapping
from kvstore.client.outcomes import Entry, Key, LargeValue
from kvstore.client.scanning import ScanPage
from kvstore.client.scanning.levels import LevelPage
from kvstore.client.sync import Client, connect
from kvstore.client.transactions.sync import Transaction
from kvstore.client.watch.watch import Watch, WatchEvent

if TYPE_CHECKING:
    from kvstore.client.aio import AsyncClient, connect_async
    from kvstore.client.large_values.async_files import AsyncValueReader, AsyncValueWriter
    from kvstore.client.transactions.aio import AsyncTransaction
    from kvstore.client.transport.in_process import InProcessTransport
    from kvstore.client.watch.async_watch import AsyncWatch

__all__ = [
    "UNCONDITIONAL",
    "AsyncClient",
    "AsyncTransaction",
    "AsyncTransport",
    "AsyncValueReader",
    "AsyncValueWriter",
    "AsyncWatch",
    "Client",
    "ClientCore",
    "Consistency",
    "Entry",
    "InProcessTransport",
    "Key",
    "KeyMapping",
    "LargeValue",
    "LevelPage",
    "ScanPage",
    "Transaction",
    "Transport",
    "ValueReader",
    "ValueWriter",
    "Watch",
    "WatchEvent",
    "connect",
    "connect_async",
]

_OF_ASYNCIO = {
    "AsyncClient": "kvstore.client.aio",
    "AsyncTransaction": "kvstore.client.transactions.aio",
    "AsyncValueReader": "kvstore.client.large_values.async_files",
    "AsyncValueWriter": "kvstore.client.large_values.async_files",
    "AsyncWatch": "kvstore.client.watch.async_watch",
    "InProcessTransport": "kvstore.client.transport.in_process",
    "connect_async": "kvstore.client.aio",
}
"""Module of each name that is imported on first use, so that a blocking client needs no asyncio."""

if not TYPE_CHECKING:  # a type checker would conclude that every name exists

    def __getattr__(name: str) -> object:
        from importlib import import_module

        if name not in _OF_ASYNCIO:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        loaded = getattr(import_module(_OF_ASYNCIO[name]), name)
        globals()[name] = loaded
        return loaded

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
