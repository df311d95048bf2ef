"""The Python library: a blocking and an asyncio client over one core without I/O.

Each operation is a generator, called a flow, in `flows`, `many` or `scanning`. `core` chooses the
node and the operation id, and decides whether a reply is final. `drivers` run the flows, and the
modules in `transport` deliver their requests. `lowlevel` exports the internals that recipes,
backups and the Redis gateway need to build their own operations.
"""

from kvstore.client.aio import AsyncClient, connect_async
from kvstore.client.core import ClientCore
from kvstore.client.exchange import AsyncTransport, Transport
from kvstore.client.flows import Consistency
from kvstore.client.large_values import async_files
from kvstore.client.large_values.async_files import AsyncValueReader, AsyncValueWriter
from kvstore.client.large_values.files import ValueReader, ValueWriter
from kvstore.client.mapping import KeyMapping
from kvstore.client.outcomes import Entry, Key, LargeValue
from kvstore.client.scanning import ScanPage
from kvstore.client.scanning.levels import LevelPage
from kvstore.client.sync import Client, connect
from kvstore.client.transactions.aio import AsyncTransaction
from kvstore.client.transactions.sync import Transaction
from kvstore.client.transport.in_process import InProcessTransport
from kvstore.client.watch.watch import AsyncWatch, Watch, WatchEvent

__all__ = [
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

async_files.mark_coroutine_function(AsyncClient.open)  # here, as `aio` is the source of `sync` too
