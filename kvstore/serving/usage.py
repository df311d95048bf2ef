"""What each key has used, and how much it may use.

Counting must not slow answers down, so a gateway adds up in memory and writes to the store once a
second. The limits of tokens see that a second later.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from datetime import UTC, datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from kvstore import recipes
from kvstore.errors import BadRequest, KVError, OutcomeUnknown
from kvstore.log import get_logger
from kvstore.serving.problems import Problem
from kvstore.serving.records import Limits, limits_key, read, usage_key

if TYPE_CHECKING:
    from collections.abc import Mapping

    from kvstore import AsyncClient

log = get_logger(__name__)

WINDOW_S: Final = 60.0
"""Limits are for a minute."""

KEPT_S: Final = 400 * 86_400.0
"""The use of a day is known for so long."""

_FLUSH_S: Final = 1.0

_TIMEOUT_S: Final = 0.5
"""An answer waits no longer than this for its limits."""

_WITHOUT_LIMITS_S: Final = 5.0
"""After the store did not answer in time, so long nobody asks it about limits."""


class Use(NamedTuple):
    """What a request has used.

    Attributes:
        prompt: Tokens of the prompt, as the engine counts them.
        answer: Tokens of the answer.
        first_text_s: How long the client waited for the first token; None if it was not streamed.
    """

    prompt: int = 0
    answer: int = 0
    first_text_s: float | None = None


class Usage:
    """Counts and limits, for one gateway.

    Args:
        db: A client of the cluster.
        records: A live copy of the records below `records.PREFIX`.
        default: The limits of keys that have none of their own.
    """

    def __init__(self, db: AsyncClient, records: Mapping[Any, Any], default: Limits) -> None:
        self._db = db
        self._records = records
        self._default = default
        self._counts: Counter[str] = Counter()
        """What is not in the store yet, by the key there."""
        self._unsettled: dict[str, tuple[str, int]] = {}
        """Additions that may be in the store or not, by their operation ids."""
        self._tokens: Counter[str] = Counter()
        """Tokens that the limits do not know yet, by caller."""
        self._no_limits_until = 0.0

    async def check_limits(self, caller: str) -> None:
        """Count a request of a caller, if it is within its limits.

        Raises:
            Problem: it is not.
        """
        limits = self._limits(caller)
        if time.monotonic() < self._no_limits_until:
            return
        try:
            if limits.tokens is not None:
                answer = await self._token_limit(caller, limits.tokens).ask(0)
                _refuse(answer, f"{limits.tokens:,} tokens")
            if limits.requests is not None:
                limit = self._limit(f"model-requests:{caller}", limits.requests)
                _refuse(await limit.ask(), f"{limits.requests:,} requests")
        except KVError:  # answers matter more than limits
            self._no_limits_until = time.monotonic() + _WITHOUT_LIMITS_S

    def note(self, caller: str, model: str, use: Use) -> None:
        """Note what a request has used."""
        day = f"{datetime.now(UTC):%Y-%m-%d}"
        counts = {"requests": 1, "prompt_tokens": use.prompt, "answer_tokens": use.answer}
        if use.first_text_s is not None:
            counts |= {"streams": 1, "first_text_ms": round(1_000 * use.first_text_s)}
        for what, count in counts.items():
            self._counts[usage_key(day, caller, model, what)] += count
        self._tokens[caller] += use.prompt + use.answer

    async def run(self) -> None:
        """Write to the store until cancelled, and once more then."""
        problem = ""
        try:
            while True:
                await asyncio.sleep(_FLUSH_S)
                try:
                    await self._flush()
                    problem = ""
                except KVError as error:
                    if type(error).__name__ != problem:
                        log.warning("use is not counted now, will retry", why=str(error))
                    problem = type(error).__name__
        finally:
            with suppress(KVError):
                await self._flush()

    async def _flush(self) -> None:
        """Write what was counted; what fails is written the next time."""
        for key, count in list(self._counts.items()):
            del self._counts[key]
            if not count:
                continue
            try:
                await self._db.incr(key, count, ttl=KEPT_S)
            except OutcomeUnknown as error:
                self._unsettled[error.operation_id] = key, count
            except BaseException:
                self._counts[key] += count
                raise
        while self._tokens:
            caller, tokens = self._tokens.popitem()
            limit = self._limits(caller).tokens
            if limit is not None and tokens:
                await self._token_limit(caller, limit).count(tokens)
        for operation_id, (key, count) in list(self._unsettled.items()):
            with suppress(BadRequest, OutcomeUnknown):  # nobody knows any more: leave it
                await self._db.incr(key, count, ttl=KEPT_S, operation_id=operation_id)
            del self._unsettled[operation_id]

    def _limits(self, caller: str) -> Limits:
        return read(Limits, self._records.get(limits_key(caller))) or self._default

    def _token_limit(self, caller: str, tokens: int) -> recipes.aio.AsyncRateLimit:
        return self._limit(f"model-tokens:{caller}", tokens)

    def _limit(self, name: str, limit: int) -> recipes.aio.AsyncRateLimit:
        return recipes.rate_limit(self._db, name, limit, WINDOW_S, timeout=_TIMEOUT_S)


def _refuse(answer: recipes.Allowance, what: str) -> None:
    if not answer.allowed:
        message = f"this key may use {what} a minute: try again in {answer.wait:.0f} s"
        raise Problem(
            HTTPStatus.TOO_MANY_REQUESTS, message, "rate_limit_exceeded", retry_after_s=answer.wait
        )
