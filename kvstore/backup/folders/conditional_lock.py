"""Release 0.7's lock on a folder in a bucket, made of conditional writes to one object.

The lock is free if the object is absent, empty, or older than its TTL by the server's clock. Each
change is a compare-and-swap on the object's ETag, and each renewal writes new content. So a
successful renewal proves that no other backup has held the lock in between.

A conditional write whose response is lost fails when the library retries it. So the object names
its holder, and a refused write is followed by another look at the object.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import uuid4

from kvstore.backup.folders.protocol import FolderUnavailable
from kvstore.backup.folders.s3_errors import ConditionFailed, server_time

if TYPE_CHECKING:
    from kvstore.backup.folders.s3 import Bucket

NAME: Final = "lock"
ATTEMPTS_MAX: Final = 3


class _State(NamedTuple):
    """The lock object at one moment, with the condition for a write that replaces it."""

    holder: str
    remaining_s: float
    condition: dict[str, str]


_ABSENT: Final = _State(holder="", remaining_s=0, condition={"IfNoneMatch": "*"})


class ConditionalLock:
    """The lock of release 0.7. The caller renews it, from one thread at a time."""

    def __init__(self, bucket: Bucket, ttl_s: float) -> None:
        self._bucket = bucket
        self._ttl_s = ttl_s
        self._id = uuid4().hex

    def acquire(self) -> bool:
        """Take the lock; return False if another backup holds it."""
        for _ in range(ATTEMPTS_MAX):
            # Some servers answer 403 for an absent object, so ask the listing first.
            state = self._read() if NAME in self._bucket.names(NAME) else _ABSENT
            if state.holder not in ("", self._id) and state.remaining_s > 0:
                break
            if self._write(self._id, state.condition):
                return True
        return False

    def renew(self) -> bool:
        """Extend the lock; return False if it is lost."""
        return self._replace_own(holder=self._id)

    def release(self) -> None:
        """Release the lock, unless it is lost."""
        self._replace_own(holder="")

    def _replace_own(self, holder: str) -> bool:
        for _ in range(ATTEMPTS_MAX):
            state = self._read()
            if state.holder != self._id:
                return False
            if self._write(holder, state.condition):
                return True
        raise FolderUnavailable(f"the lock on {self._bucket} cannot be renewed: try again")

    def _read(self) -> _State:
        try:
            head = self._bucket.head(NAME)
        except FileNotFoundError:
            return _ABSENT
        now = server_time(head)
        return _State(
            holder=head["ResponseMetadata"]["HTTPHeaders"].get("x-amz-meta-holder", ""),
            remaining_s=self._ttl_s - (now - head["LastModified"]).total_seconds(),
            condition={"IfMatch": head["ETag"]},
        )

    def _write(self, holder: str, condition: dict[str, str]) -> bool:
        """Name the holder, or with "" release the lock; return whether the condition was met."""
        content = {"Body": uuid4().hex, "Metadata": {"holder": holder}} if holder else {}
        try:
            self._bucket.call("put_object", NAME, **content, **condition)
        except (ConditionFailed, FileNotFoundError):
            return False
        return True
