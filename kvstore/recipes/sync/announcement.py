# Generated from kvstore/recipes/aio/announcement.py by scripts/generate_sync_client.py.
"""Service registration: a key that exists for as long as this process lives."""

from contextlib import suppress
from typing import Any, Self

from kvstore.client import Client
from kvstore.client.lowlevel import check_outside
from kvstore.errors import KVError
from kvstore.recipes.concurrency import Renewal
from kvstore.recipes.sync.lease import Lease


class Announcement:
    """A service discovery key that is kept alive, and registered again whenever it is lost.

    Create one with `kvstore.recipes.announce`.
    """

    def __init__(self, client: Client, key: str, value: Any = True, *, ttl: float = 10.0) -> None:
        self._client = client
        self._lease = Lease(client, key, value, ttl=ttl)
        self._keeping: Renewal | None = None

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle, without the background renewal: the copy is not started."""
        return self.__dict__ | {"_keeping": None}

    def __enter__(self) -> Self:
        check_outside(self._client, "`announce`")
        self._ensure_held()
        self._keeping = Renewal(self._ensure_held, lambda: self._lease.ttl / 10)
        return self

    def __exit__(self, *exception: object) -> None:
        if self._keeping is not None:
            self._keeping.stop()
        self._lease.release()

    @property
    def is_held(self) -> bool:
        """Whether the key is currently registered. This is a local check, without a request."""
        return self._lease.is_held

    def change(self, value: Any) -> None:
        """Change the value that this process publishes at its service discovery key.

        Normally the value is written immediately. If the cluster cannot be reached, or the key has
        expired, no error is raised: the value is written later, by the background writes that keep
        the key alive.

        Pass a new object instead of modifying the current value in place. That object is serialized
        again for each background write. If a modification makes that fail, the key expires.

        Raises:
            BadRequest: the value cannot be stored, for example because it is not serializable. The
                key keeps its previous value. This is checked only while the property `is_held` is
                true. Otherwise an invalid value raises no error, and the key stays absent until the
                next `change`.
        """
        self._lease.change(value)

    def _ensure_held(self) -> bool:
        last = self._lease
        if not last.is_held:
            # A new lease, because the old one belongs to the task or thread that lost it.
            self._lease = Lease(self._client, last.key, last.value, ttl=last.ttl)
            with suppress(KVError):  # it is tried again soon
                self._lease.acquire(timeout=0)
        return True
