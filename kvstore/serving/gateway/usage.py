"""Records the requests and tokens of each key, for `kvstore models usage`.

Counting must not slow answers down, so a gateway sums in memory and writes to the store once a
second.
"""

import asyncio
import time
from collections import Counter, defaultdict
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.common.log import get_logger
from kvstore.common.tasks import running, start_restarting
from kvstore.errors import BadRequest, KVError, OutcomeUnknown
from kvstore.serving.gateway.limits import Limiter
from kvstore.serving.records import USAGE_KEPT_S, Limits, usage_key

if TYPE_CHECKING:
    from collections.abc import Mapping

    from kvstore import AsyncClient
    from kvstore.serving.gateway.use import Use

log = get_logger(__name__)

_DAY_S: Final = 86_400


_FLUSH_S: Final = 1.0


class Usage:
    """Counts the requests and tokens of each API key at one gateway, and saves the counts.

    Args:
        db: A client of the cluster.
        records: An automatically updated copy of the store's records under `records.PREFIX`, which
            include the rate limits of each API key.
        default: The rate limits for API keys that have none of their own.

    Attributes:
        limiter: Enforces the rate limits.
    """

    def __init__(self, db: AsyncClient, records: Mapping[Any, Any], default: Limits) -> None:
        self.limiter: Final = Limiter(db, records, default)
        self._db = db
        self._finished: defaultdict[tuple[int, str, str], list[Use]] = defaultdict(list)
        """Requests that are not summed up yet, by UTC day number, caller and model."""
        self._counts: Counter[str] = Counter()
        """Increments that are not written yet, by the key of their counter."""
        self._unsettled: dict[str, tuple[str, int]] = {}
        """Increments with an unknown outcome, by their operation ids."""

    def note(self, caller: str, model: str, use: Use) -> None:
        """Record the usage of a request."""
        self._finished[int(time.time() // _DAY_S), caller, model].append(use)
        self.limiter.note_tokens(caller, use.prompt + use.answer)

    async def run(self) -> None:
        """Flush the usage counters to the store every second, and once more when cancelled."""
        async with running(start_restarting(self.limiter.run, "recording of rate limits")):
            await self._flush_periodically()

    async def _flush_periodically(self) -> None:
        problem = ""
        try:
            while True:
                await asyncio.sleep(_FLUSH_S)
                try:
                    await self._flush()
                    problem = ""
                except KVError as error:
                    if type(error).__name__ != problem:
                        log.warning("cannot record usage, will retry", why=str(error))
                    problem = type(error).__name__
        finally:
            with suppress(KVError):
                await self._flush()

    def _aggregate(self) -> None:
        """Sum the usage of finished requests by day, API key and model, for `_flush` to write.

        Summing in batches is cheaper than updating the counters after each request.
        """
        for (day_number, caller, model), uses in self._finished.items():
            day = time.strftime("%Y-%m-%d", time.gmtime(day_number * _DAY_S))
            waits_s = [use.first_text_s for use in uses if use.first_text_s is not None]
            counts = {
                "requests": len(uses),
                "prompt_tokens": sum(use.prompt for use in uses),
                "answer_tokens": sum(use.answer for use in uses),
                "streams": len(waits_s),
                "first_text_ms": round(1_000 * sum(waits_s)),
            }
            for what, count in counts.items():
                self._counts[usage_key(day, caller, model, what)] += count
        self._finished.clear()

    async def _flush(self) -> None:
        """Write the pending counter increments to the store, keeping failed ones for a retry."""
        self._aggregate()
        for key, count in list(self._counts.items()):
            del self._counts[key]
            if not count:
                continue
            try:
                await self._db.incr(key, count, ttl=USAGE_KEPT_S)
            except OutcomeUnknown as error:
                self._unsettled[error.operation_id] = key, count
            except BaseException:
                self._counts[key] += count
                raise
        for operation_id, (key, count) in list(self._unsettled.items()):
            with suppress(BadRequest, OutcomeUnknown):  # give up, rather than count twice
                await self._db.incr(key, count, ttl=USAGE_KEPT_S, operation_id=operation_id)
            del self._unsettled[operation_id]
