"""The recipe classes. Create them with the functions in `kvstore.recipes`."""

from kvstore.recipes.aio.announcement import AsyncAnnouncement
from kvstore.recipes.aio.election import AsyncElection
from kvstore.recipes.aio.job import AsyncJob
from kvstore.recipes.aio.lease import AsyncLease
from kvstore.recipes.aio.live_copy import AsyncLiveCopy
from kvstore.recipes.aio.queue import AsyncFailedJob, AsyncQueue
from kvstore.recipes.aio.rate_limit import AsyncRateLimit
from kvstore.recipes.aio.semaphore import AsyncSemaphore
from kvstore.recipes.aio.table import AsyncTable

__all__ = [
    "AsyncAnnouncement",
    "AsyncElection",
    "AsyncFailedJob",
    "AsyncJob",
    "AsyncLease",
    "AsyncLiveCopy",
    "AsyncQueue",
    "AsyncRateLimit",
    "AsyncSemaphore",
    "AsyncTable",
]
