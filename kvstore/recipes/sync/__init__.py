# Generated from kvstore/recipes/aio/__init__.py by scripts/generate_sync_client.py.
"""The recipe classes. Create them with the functions in `kvstore.recipes`."""

from kvstore.recipes.sync.announcement import Announcement
from kvstore.recipes.sync.election import Election
from kvstore.recipes.sync.job import Job
from kvstore.recipes.sync.lease import Lease
from kvstore.recipes.sync.live_copy import LiveCopy
from kvstore.recipes.sync.queue import FailedJob, Queue
from kvstore.recipes.sync.rate_limit import RateLimit
from kvstore.recipes.sync.semaphore import Semaphore
from kvstore.recipes.sync.table import Table

__all__ = [
    "Announcement",
    "Election",
    "FailedJob",
    "Job",
    "Lease",
    "LiveCopy",
    "Queue",
    "RateLimit",
    "Semaphore",
    "Table",
]
