"""Errors that recipes raise in addition to those of the client."""

from kvstore.errors import KVError


class LeaseLost(KVError):
    """A lock, lease, election, semaphore or job was lost: another process may have it by now."""


class NotAcquired(KVError):
    """A lease, lock, semaphore or job did not become available within the timeout."""


class JobLost(KVError):
    """This worker's lease on a job expired, and another worker has finished the job."""


class Duplicate(KVError):
    """Another record of a table has the same id, or values in a unique index; nothing was written.

    Attributes:
        index: The name of the index, or of the field with the id.
        key: The key of the existing record.
    """

    def __init__(self, *args: object, index: str = "", key: str = "") -> None:
        super().__init__(*args)
        self.index = index
        self.key = key


class IndexNotReady(KVError):
    """An index of a table is not complete: call the table's ``build``.

    Attributes:
        problems: From ``build`` and ``repair``: the keys of up to 1,000 records that cannot be
            indexed, each with the reason.
    """

    def __init__(self, *args: object, problems: dict[str, str] | None = None) -> None:
        super().__init__(*args)
        self.problems = problems or {}
