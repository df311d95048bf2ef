"""Errors that recipes raise in addition to those of the client."""

from __future__ import annotations

from kvstore.errors import KVError


class LeaseLost(KVError):
    """A lock, lease, election, semaphore or job was lost: another process may have it by now."""


class NotAcquired(KVError):
    """A lease, lock, semaphore or job did not become available within the timeout."""


class JobLost(KVError):
    """This worker's lease on a job expired, and another worker has finished the job."""
