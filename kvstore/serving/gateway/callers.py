"""Authentication and authorization of callers. API keys are access tokens of the store.

A key may use the models whose record it may read: ``--read model:{chat}`` for one model, and
``--read model:`` for all. The gateway finds out by reading that record with the key. The rights of
a token never change, so it asks once for each key and model.

A token can be revoked, though. So the gateway keeps a connection for each valid key, and rechecks
the key periodically, whether it is in use or not. While the store is unavailable, keys that were
valid stay valid. A key that was denied every record that it asked for, such as a key for the
metrics, is checked only when it is used, because nodes write each denial into their audit log.

A key is untrusted input. It goes into the handshake with a node, and never into a URL, where
``@FILE`` would name a file.

If the store needs no authentication, neither does the gateway.
"""

import asyncio
import time
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from typing import Final

from kvstore.client import AsyncClient, ClientCore
from kvstore.client.lowlevel import StreamTransport, parse_url
from kvstore.common.log import get_logger
from kvstore.common.tasks import start_vital
from kvstore.errors import AuthError, BadRequest, KVError
from kvstore.models.aio.records import index_key
from kvstore.serving.problems import Problem
from kvstore.serving.records import USAGE
from kvstore.values.codec import check_key

log = get_logger(__name__)


ANYBODY: Final = "anybody"
"""The caller name under which usage is counted if the gateway requires no API keys."""

_CACHE_TTL_S: Final = 5.0
"""Seconds for which the result of checking an API key is cached."""

_RECHECK_S: Final = 2.0
"""Seconds between two background checks of a valid API key."""

_UNUSED_S: Final = 300.0
"""Idle time in seconds after which an API key without background checks leaves the cache."""

_TIMEOUT_S: Final = 2.0

_KEY_CHARACTERS_MAX: Final = 256
"""Length limit of an API key. A real access token has 56 characters."""

_CACHE_ENTRIES_MAX: Final = 1_000
"""Size limit of each cache: valid keys, refused keys, and the models of one key.

A cluster has no more tokens than this.
"""

_NEW_KEY_CHECKS_MAX: Final = 8
"""Limit on concurrent checks of new keys. Each check opens a connection."""

_RECHECKS_MAX: Final = 32
"""Limit on concurrent rechecks, so that an outage causes few connection attempts."""

_ANY_RECORD: Final = index_key("any")
"""The store key that is read to validate an API key when the request names no model."""


class _KeyRefused(Exception):
    """The store has rejected an API key as invalid."""


class _ValidKey:
    """An API key that the store has accepted, with its cached permissions.

    Args:
        db: A client that authenticates with this API key.

    Attributes:
        may_read: For each store key checked so far, whether this API key is allowed to read it.
        model_check_lock: Held while access to a new model is checked. Each API key has its own
            lock, so that the check does not delay other API keys.
        recheck_task: The task that rechecks the API key until it is revoked.
    """

    def __init__(self, db: AsyncClient) -> None:
        self.db = db
        self.may_read: dict[str, bool] = {}
        self.model_check_lock = asyncio.Lock()
        self.recheck_task: asyncio.Task[None]
        self._lock = asyncio.Lock()
        self._confirmed_at = time.monotonic()
        self._is_store_unavailable = False

    @property
    def is_overdue(self) -> bool:
        """Whether the API key must be validated again before a request can use it.

        A validation expires after `_CACHE_TTL_S` seconds. But if the last check could not reach the
        store, the key is not overdue: during an outage, the gateway deliberately keeps accepting
        the keys that were valid before.
        """
        return (
            not self._is_store_unavailable and time.monotonic() - self._confirmed_at >= _CACHE_TTL_S
        )

    @property
    def needs_rechecks(self) -> bool:
        """Whether a background task must keep checking that this API key has not been revoked."""
        # During an outage, requests accept the API key unchecked, so the background task must find
        # out when the store is back. Otherwise, skip an API key that has no known read permission:
        # each check is a read, and denied reads would fill the audit log.
        return self._is_store_unavailable or any(self.may_read.values())

    @property
    def is_unused(self) -> bool:
        """Whether the API key was last validated at least `_UNUSED_S` seconds ago.

        Use this only for a key without background checks (see `needs_rechecks`). Such a key is
        validated when requests use it, so an old validation means that the key is idle.
        """
        return time.monotonic() - self._confirmed_at >= _UNUSED_S

    async def check(self, *, if_overdue: bool = False) -> None:
        """Ask the store whether this API key is still valid; assume so if the store is down.

        With ``if_overdue``, do nothing unless the cached result has expired (`is_overdue`).

        Raises:
            _KeyRefused: the key was revoked or has expired.
        """
        async with self._lock:
            if if_overdue and not self.is_overdue:
                return
            # A read that is allowed needs a quorum, so a node that is cut off cannot answer it.
            record = next((name for name, may in self.may_read.items() if may), _ANY_RECORD)
            asked_at = time.monotonic()
            try:
                await _may_read(self.db, _probe_of(record))
            except KVError as error:
                if not self._is_store_unavailable:
                    log.warning("a key stays valid without the store", why=str(error))
                self._is_store_unavailable = True
            else:
                self._is_store_unavailable = False
                self._confirmed_at = asked_at


class Callers:
    """Checks the API keys of the model gateway's callers, and which models each key can use.

    An API key is an access token of the cluster. It is checked by reading from the cluster with it.

    There is no method to close this object: its background tasks end with the event loop.

    Args:
        cluster: The address of the cluster.

    Attributes:
        is_open: Whether callers need no API key.
    """

    def __init__(self, cluster: str) -> None:
        self._target = parse_url(cluster)
        credentials = self._target.credentials
        self.is_open = not (credentials.token or credentials.uses_tls)
        self._core = ClientCore(self._target.seeds)
        """Shared by the clients of all valid keys, because its routing table is large."""
        self._valid: dict[str, _ValidKey] = {}
        self._refused_at: dict[str, float] = {}
        self._new_key_checks = asyncio.Semaphore(_NEW_KEY_CHECKS_MAX)
        self._rechecks = asyncio.Semaphore(_RECHECKS_MAX)

    async def admit(self, key: str, model: str, name: str = "") -> str:
        """Check that an API key may use a model.

        Args:
            key: The API key that the caller has sent.
            model: The model's name in the registry. If empty, only the API key is validated.
            name: The model's name as the caller wrote it, for the error message.

        Returns:
            The public (non-secret) part of the API key, which labels the caller's usage counters.
            A gateway that needs no API keys returns the same label for all callers.

        Raises:
            Problem: the key is not valid, or may not use this model.
        """
        if self.is_open:
            return ANYBODY
        may_use = await self._key_may_read(key, _record_of(model))  # this also validates the key
        if model and not may_use:
            raise unknown_model(name or model)
        return key.partition(".")[0]

    async def admit_to_usage(self, key: str) -> None:
        """Check that the API key ``key`` may read the usage counters of all callers.

        Raises:
            Problem: the API key lacks that permission.
        """
        if not self.is_open and not await self._key_may_read(key, USAGE):
            message = f"this key may not see the metrics: create one with --read {USAGE}"
            raise Problem(HTTPStatus.FORBIDDEN, message, "permission_denied")

    async def _key_may_read(self, key: str, record: str | None) -> bool:
        """Return whether the API key ``key`` may read the store key ``record``.

        Raises:
            Problem: the key is not valid, or cannot be checked.
        """
        if "." not in key or not key.isascii() or len(key) > _KEY_CHARACTERS_MAX:
            raise _invalid_key()
        try:
            await self._check(key, record)
        except _KeyRefused:
            self._refuse(key)
        except KVError as error:
            if key not in self._refused_at:
                message = f"your key cannot be checked now: {error}"
                raise Problem(HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5) from error
        if (valid := self._valid.get(key)) is None:
            raise _invalid_key()
        return record is not None and valid.may_read.get(record, False)

    async def _check(self, key: str, record: str | None) -> None:
        """Update the cached answer to whether the API key `key` may read the store key `record`.

        The store is asked only if no fresh answer is cached. A missing permission is cached, not
        raised. If `record` is None, only the API key's validity is checked.

        Raises:
            _KeyRefused: the store has just rejected the API key as invalid.
            KVError: the store does not answer.
        """
        valid = self._valid.get(key)
        if valid is not None and valid.is_overdue:
            await valid.check(if_overdue=True)
        if self._is_cached(key, record):
            return
        concurrency_limit = self._new_key_checks if valid is None else valid.model_check_lock
        async with concurrency_limit:
            if self._is_cached(key, record):
                return
            record = record or _ANY_RECORD
            async with self._client(key, ClientCore(self._target.seeds)) as db:
                may_read = await _may_read(db, record)
            valid = self._valid.get(key) or self._accept(key)
            _cache_put(valid.may_read, record, may_read)

    def _is_cached(self, key: str, record: str | None) -> bool:
        if (valid := self._valid.get(key)) is not None:
            return record is None or record in valid.may_read
        return key in self._refused_at and time.monotonic() - self._refused_at[key] < _CACHE_TTL_S

    def _client(self, key: str, core: ClientCore) -> AsyncClient:
        transport = StreamTransport(
            connect_timeout=self._target.connect_timeout,
            credentials=self._target.credentials.for_caller(key),
        )
        return AsyncClient(core, transport, timeout=_TIMEOUT_S)

    def _accept(self, key: str) -> _ValidKey:
        valid = _ValidKey(self._client(key, self._core))
        forget = partial(self._forget, key, valid)
        valid.recheck_task = start_vital(self._recheck(key, valid), "recheck of an API key", forget)
        self._refused_at.pop(key, None)
        if (oldest := _cache_put(self._valid, key, valid)) is not None:
            oldest.recheck_task.cancel()
        return valid

    def _forget(self, key: str, valid: _ValidKey) -> None:
        """Drop an API key whose revocation would go unnoticed. Its next request checks it again."""
        if self._valid.get(key) is valid:
            del self._valid[key]

    def _refuse(self, key: str) -> None:
        _cache_put(self._refused_at, key, time.monotonic())
        if (valid := self._valid.pop(key, None)) is not None:
            valid.recheck_task.cancel()

    async def _recheck(self, key: str, valid: _ValidKey) -> None:
        async with valid.db:
            with suppress(_KeyRefused):
                while True:
                    await asyncio.sleep(_RECHECK_S)
                    if valid.needs_rechecks:
                        async with self._rechecks:
                            await valid.check()
                    elif valid.is_unused:
                        del self._valid[key]
                        return
            del self._valid[key]
            self._refuse(key)


async def _may_read(db: AsyncClient, record: str) -> bool:
    """Return whether the access token of the client ``db`` may read the store key ``record``.

    Raises:
        _KeyRefused: the token is not valid.
        KVError: the store does not answer.
    """
    try:
        await db.get(record)
    except AuthError as error:
        if error.reason != "forbidden":
            raise _KeyRefused from error
        return False
    return True


def _record_of(model: str) -> str | None:
    """Return the store key that a caller must be allowed to read in order to use a model.

    This is the model's registry entry (its index). Returns None if the model name is not valid.
    """
    if not model:
        return None
    try:
        record = index_key(model)
        check_key(_probe_of(record))
    except BadRequest:
        return None
    return record


def _probe_of(record: str) -> str:
    """Return a nonexistent store key with the same hash slot and access rights as `record`.

    Reading it tests whether an access token can read `record`, without fetching a value.
    """
    return f"{record}?"


def _cache_put[T](known: dict[str, T], name: str, value: T) -> T | None:
    """Add an entry to a cache. If that evicts the oldest entry, return its value."""
    known[name] = value
    if len(known) <= _CACHE_ENTRIES_MAX:
        return None
    oldest = next(iter(known))
    return known.pop(oldest)


def _invalid_key() -> Problem:
    message = "this key is not valid: pass one of the store's access tokens as api_key"
    return Problem(HTTPStatus.UNAUTHORIZED, message, "invalid_api_key")


def unknown_model(model: str) -> Problem:
    """Return the error for a model that does not exist, or that the caller may not use."""
    message = f"the model {model!r:.200} does not exist, or your key may not use it"
    return Problem(HTTPStatus.NOT_FOUND, message, "model_not_found", param="model")
