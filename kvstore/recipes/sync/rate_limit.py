# Generated from kvstore/recipes/aio/rate_limit.py by scripts/generate_sync_client.py.
"""A limit on the number of calls within a time, counted over all processes."""

import time

from kvstore.client import Client
from kvstore.common.names import Name, name_text
from kvstore.errors import BadRequest
from kvstore.recipes.allowance import Allowance, seconds_to_wait


class RateLimit:
    """A sliding-window rate limiter shared by all processes; see `kvstore.recipes.rate_limit`."""

    def __init__(
        self,
        client: Client,
        name: Name,
        limit: int,
        seconds: float,
        *,
        timeout: float | None = None,
    ) -> None:
        if limit < 1 or not seconds > 0:
            raise BadRequest(
                f"a rate limit must allow at least 1 call in a period above 0 s, not {limit} in"
                f" {seconds} s"
            )
        self._client = client
        self._prefix = f"rate:{{{name_text(name)}}}:"
        self._limit = limit
        self._seconds = seconds
        self._timeout = timeout

    def allow(self, amount: int = 1) -> bool:
        """Return whether ``amount`` more calls are within the limit, and count them if so."""
        return (self.ask(amount)).allowed

    def ask(self, amount: int = 1) -> Allowance:
        """Count ``amount`` calls if the limit allows; return the quota left or the time to wait.

        Args:
            amount: How many calls, or bytes, or whatever is limited. All are counted, or none. 0
                counts nothing, and says whether 1 would be allowed.
        """
        if not 0 <= amount <= self._limit:
            raise BadRequest(f"{amount} can never be within a limit of {self._limit}")
        window, share = divmod(time.time() / self._seconds, 1.0)
        keys = [f"{self._prefix}{number:.0f}" for number in (window - 1, window)]
        counts = self._client.get_many(keys, timeout=self._timeout)
        before, now = (counts.get(key, 0) for key in keys)
        room = self._limit - before * (1 - share)
        if now + max(amount, 1) <= room:
            if amount:
                now = self._add(keys[1], amount)
            if now <= room:
                return Allowance(allowed=True, left=int(room - now), wait=0.0)
            now = self._add(keys[1], -amount)  # others were faster
        wait = seconds_to_wait(self._limit, self._seconds, before, now, share, max(amount, 1))
        return Allowance(allowed=False, left=0, wait=max(wait, 0.0))

    def count(self, amount: int) -> None:
        """Add ``amount`` to the usage, even if that exceeds the limit; later callers then wait.

        Use this for amounts that are known only after the work, such as the tokens of an LLM's
        answer. Before the work, call ``ask(0)`` to check that the limit is not yet reached.
        """
        self._add(f"{self._prefix}{time.time() // self._seconds:.0f}", amount)

    def _add(self, key: str, amount: int) -> int:
        return self._client.incr(key, amount, ttl=3 * self._seconds, timeout=self._timeout)
