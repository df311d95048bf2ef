"""Who may use which model: keys are access tokens of the store.

A key may use the models whose record it may read: ``--read model:{chat}`` for one, and ``--read
model:`` for all. The gateway finds out by reading that record with the key, and remembers the
answer for some seconds. While the store is away it goes on with what it remembers.

If the store lets everybody in, so does the gateway.
"""

from __future__ import annotations

import asyncio
import time
from http import HTTPStatus
from typing import Final, NamedTuple
from urllib.parse import quote

import kvstore
from kvstore.client.lowlevel import parse_url
from kvstore.errors import AuthError, KVError, SetupError
from kvstore.models import AsyncRegistry
from kvstore.serving.problems import Problem

ANYBODY: Final = "anybody"
"""The caller where no keys are needed."""

_FRESH_S: Final = 5.0
"""So long after it was revoked, a key may still work."""

_TIMEOUT_S: Final = 2.0

_REMEMBERED_MAX: Final = 10_000

_ASKING_MAX: Final = 8
"""Keys that are checked at a time: each takes a connection of its own."""


class _Verdict(NamedTuple):
    is_known: bool
    may_use: bool
    checked_at: float

    @property
    def is_fresh(self) -> bool:
        """Whether the store need not be asked again."""
        return time.monotonic() - self.checked_at < _FRESH_S


class Callers:
    """Checks keys, for one gateway.

    Args:
        cluster: The address of the cluster.

    Attributes:
        is_open: Whether no keys are needed.

    Raises:
        SetupError: the gateway would lend an administrator's certificate to its callers.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        credentials = parse_url(cluster).credentials
        self.is_open = not (credentials.token or credentials.uses_tls)
        self._verdicts: dict[tuple[str, str], _Verdict] = {}
        """By key and model."""
        self._asking = asyncio.Semaphore(_ASKING_MAX)
        if credentials.certs is not None and (credentials.certs / "admin.key").exists():
            raise SetupError(
                f"{credentials.certs} has an administrator's certificate, with which every key "
                "would be accepted: give the gateway a folder with ca.crt alone, and a token"
            )

    async def admit(self, authorization: str, model: str) -> str:
        """Return the name under which a caller's use is counted: the public part of its key.

        Args:
            authorization: The header of this name.
            model: The model that is to answer; empty if it does not matter.

        Raises:
            Problem: the key is not valid, or may not use this model.
        """
        if self.is_open:
            return ANYBODY
        key = authorization.removeprefix("Bearer ").strip()
        verdict = await self._verdict(key, model)
        if not verdict.is_known:
            message = "this key is not valid: give an access token of the store as api_key"
            raise Problem(HTTPStatus.UNAUTHORIZED, message, "invalid_api_key")
        if model and not verdict.may_use:
            raise unknown_model(model)
        return key.partition(".")[0]

    async def _verdict(self, key: str, model: str) -> _Verdict:
        """Return what is known of a key, or ask the store."""
        found = self._verdicts.get((key, model))
        if found is not None and found.is_fresh:
            return found
        async with self._asking:
            found = self._verdicts.pop((key, model), None)
            if found is None or not found.is_fresh:
                if found is not None:  # requests that come meanwhile need not wait
                    self._verdicts[key, model] = found._replace(checked_at=time.monotonic())
                try:
                    found = await self._ask(key, model)
                except KVError as error:
                    if found is None:
                        message = f"your key cannot be checked now: {error}"
                        raise Problem(
                            HTTPStatus.SERVICE_UNAVAILABLE, message, retry_after_s=5
                        ) from error
                    found = found._replace(checked_at=time.monotonic())
            self._verdicts[key, model] = found
            if len(self._verdicts) > _REMEMBERED_MAX:
                del self._verdicts[next(iter(self._verdicts))]
            return found

    async def _ask(self, key: str, model: str) -> _Verdict:
        """Read the record of a model with a key."""
        is_known = may_use = "." in key
        if is_known:
            async with kvstore.connect_async(
                address_with(self._cluster, key), timeout=_TIMEOUT_S
            ) as db:
                try:
                    await AsyncRegistry(db).current(model or "any")
                except AuthError as error:
                    is_known, may_use = "may not" in str(error), False
        return _Verdict(is_known, may_use, time.monotonic())


def unknown_model(model: str) -> Problem:
    """Return the error for a model that does not exist, or that the caller may not use."""
    message = f"the model {model!r:.200} does not exist, or your key may not use it"
    return Problem(HTTPStatus.NOT_FOUND, message, "model_not_found", param="model")


def address_with(cluster: str, token: str) -> str:
    """Return the address of a cluster with another token.

    >>> address_with("kv://mine@db1,db2/?certs=certs", "ID.SECRET")
    'kv://ID.SECRET@db1,db2/?certs=certs'
    """
    scheme, _, rest = cluster.partition("://")
    hosts, mark, query = rest.partition("?")
    return f"{scheme}://{quote(token, safe='')}@{hosts.rpartition('@')[2]}{mark}{query}"
