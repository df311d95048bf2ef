"""Rate limits of API keys: requests and tokens per minute, counted over all gateways.

A request is counted in the store when it arrives. Its tokens are known only at its end, and are
written within a second. Until then, its gateway counts an estimate for it.

A circuit breaker keeps requests from waiting for a store that does not answer::

    AVAILABLE ──timeout or error──> UNAVAILABLE ──a probe succeeds──> AVAILABLE
    AVAILABLE ──access denied─────> FORBIDDEN   ──a probe succeeds──> AVAILABLE

Outside AVAILABLE, only a background probe asks the store, and each gateway applies the limits by
itself (`quota`). Every change of state is logged, and every such request is counted.
"""

import asyncio
import math
import time
from collections import Counter, defaultdict
from enum import StrEnum, auto
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict

from kvstore import recipes
from kvstore.common.log import get_logger
from kvstore.errors import AuthError, KVError, OutcomeUnknown, PartialFailure
from kvstore.serving.gateway.quota import WINDOW_S, Quota
from kvstore.serving.problems import Problem
from kvstore.serving.records import Limits, limits_key, read

if TYPE_CHECKING:
    from collections.abc import Mapping

    from kvstore import AsyncClient
    from kvstore.recipes.allowance import Allowance
    from kvstore.serving.calls import Call
    from kvstore.serving.gateway.metrics import GatewayMetrics

log = get_logger(__name__)

_TIMEOUT_S: Final = 0.5
"""Timeout of each call to the store."""

_FLUSH_S: Final = 1.0
"""Seconds between writes of token counts to the store, or between probes while it is down."""

_FORBIDDEN_PROBE_S: Final = 10.0
"""Seconds between probes after the store denied access.

The interval is long because nodes write each denial into their audit log.
"""


class StoreState(StrEnum):
    """The state of the circuit breaker around the rate limit counters in the store.

    The enum's values are used as metric labels.
    """

    AVAILABLE = auto()
    UNAVAILABLE = auto()
    FORBIDDEN = auto()


class Limiter:
    """Enforces the per-minute request and token limits of API keys at one model gateway.

    Args:
        db: A client of the cluster.
        records: An automatically updated copy of the store's records under `records.PREFIX`, which
            include the limits of each API key.
        default: The limits for API keys that have none of their own.
    """

    def __init__(self, db: AsyncClient, records: Mapping[Any, Any], default: Limits) -> None:
        self.state = StoreState.AVAILABLE
        self._db = db
        self._records = records
        self._default = default
        self._quotas: defaultdict[str, Quota] = defaultdict(Quota)
        """This gateway's own counts, by the name of the rate limit in the store."""
        self._failed_name = ""
        """The rate limit that failed last. Probes use it, because other slots may be healthy."""
        self._unwritten: Counter[str] = Counter()
        """Tokens of finished requests that are not in the store yet, by caller."""
        self._reserved: Counter[str] = Counter()
        """Tokens that open requests are expected to use, by caller."""

    async def reserve(self, caller: str, call: Call, metrics: GatewayMetrics) -> int:
        """Check a request against its caller's rate limits, and count it.

        Returns the estimated number of its tokens, which stay reserved until `release`.

        Raises:
            Problem: the caller has reached a limit.
        """
        limits = self._limits(caller)
        if limits.tokens is None and limits.requests is None:
            return 0
        expected = 0
        try:
            if limits.tokens is not None:
                await self._check_tokens(caller, limits.tokens)
                expected = call.expected_tokens()
                self._reserved[caller] += expected
            if limits.requests is not None:
                allowance = await self._ask(f"model-requests:{caller}", limits.requests, amount=1)
                if not allowance.allowed:
                    raise _over_limit(f"{limits.requests:,} requests a minute", allowance.wait)
        except BaseException:
            self.release(caller, expected)
            raise
        finally:
            if self.state is not StoreState.AVAILABLE:
                metrics.note_limits_without_store(self.state)
        return expected

    def release(self, caller: str, expected: int) -> None:
        """Release the tokens that `reserve` has reserved for a request."""
        self._reserved[caller] -= expected

    def note_tokens(self, caller: str, tokens: int) -> None:
        """Count the tokens of a finished request."""
        if tokens and self._limits(caller).tokens is not None:
            self._quotas[_tokens_name(caller)].add(tokens, time.time())
            self._unwritten[caller] += tokens

    async def run(self) -> None:
        """Write the LLM token counts of finished requests to the store, once a second.

        While the store is marked as unavailable or forbidden, writing stops. Instead, the loop
        periodically tests whether the store works again.

        Runs until cancelled, and then tries to write the remaining counts.
        """
        try:
            while True:
                is_forbidden = self.state is StoreState.FORBIDDEN
                await asyncio.sleep(_FORBIDDEN_PROBE_S if is_forbidden else _FLUSH_S)
                if self.state is not StoreState.AVAILABLE:
                    await self._probe()
                await self._flush()
        finally:
            await self._flush()

    async def _check_tokens(self, caller: str, limit: int) -> None:
        name = _tokens_name(caller)
        unwritten = self._unwritten[caller]  # they may be written while the store is asked
        allowance = await self._ask(name, limit, amount=0)
        what = f"{limit:,} tokens a minute"
        if not allowance.allowed:
            raise _over_limit(what, allowance.wait)
        if self.state is StoreState.FORBIDDEN:
            # If the gateway's token may not use `rate:`, an estimate must not make it refuse
            # requests whose real usage is within the limit.
            return
        left = allowance.left
        if self.state is StoreState.AVAILABLE:  # otherwise the allowance includes unwritten tokens
            left -= max(unwritten, self._unwritten[caller])
        own_left = self._quotas[name].own_allowance(limit, time.time()).left
        if self._reserved[caller] >= min(left, own_left):
            raise _over_limit(f"{what}, and its latest requests have reserved the rest", _FLUSH_S)

    async def _ask(self, name: str, limit: int, amount: int) -> Allowance:
        """Check a request against the rate limit ``name``, and return whether it is allowed.

        Both this gateway's own counter and the shared counter in the store must be below ``limit``.
        If the store cannot be used, the gateway decides alone. If the request is allowed,
        ``amount`` is added to the counters.

        ``amount`` is 1 for a limit on requests. It is 0 for a limit on LLM tokens, because
        `note_tokens` counts those when the request has finished.
        """
        quota = self._quotas[name]
        now = time.time()
        own = quota.own_allowance(limit, now)
        if not own.allowed:
            return own
        answer = await self._ask_store(name, limit, amount)
        if answer is None:
            now = time.time()
            allowance = quota.estimated_allowance(limit, now)
        else:
            # Check again: the store lacks the requests that were admitted during an outage, and
            # concurrent requests may have used the rest meanwhile.
            own = quota.own_allowance(limit, now)
            allowance = answer if own.allowed or not answer.allowed else own
        if allowance.allowed:
            quota.add(amount, now)
        if answer is not None:
            quota.note_answer(limit, answer, now)
        return allowance

    async def _ask_store(self, name: str, limit: int, amount: int) -> Allowance | None:
        """Check a request against the rate limit counter that all gateways share in the store.

        If the request is within ``limit``, the counter is increased by ``amount``. Returns None if
        the store cannot be used.
        """
        if self.state is not StoreState.AVAILABLE:
            return None
        try:
            return await self._rate_limit(name, limit).ask(amount)
        except KVError as error:
            self._note_error(name, error)
            return None

    async def _flush(self) -> None:
        """Write the token counts of finished requests to the store's shared rate limit counters."""
        for caller in list(self._unwritten):
            name = _tokens_name(caller)
            if self.state is not StoreState.AVAILABLE:
                # Tokens that leave the window during an outage must not be written afterwards.
                in_window = math.ceil(self._quotas[name].used(time.time()))
                self._unwritten[caller] = min(self._unwritten[caller], in_window)
                continue
            tokens = self._unwritten[caller]
            try:
                if tokens:
                    await self._rate_limit(name).count(tokens)
            except OutcomeUnknown as error:  # a retry could count them twice
                self._note_error(name, error)
            except KVError as error:
                self._note_error(name, error)
                continue
            self._unwritten[caller] -= tokens

    async def _probe(self) -> None:
        """Test the store with a read and a write, and mark it as available if both succeed."""
        rate_limit = self._rate_limit(self._failed_name)
        try:
            await rate_limit.ask(0)
            await rate_limit.count(0)
        except KVError as error:
            self._note_error(self._failed_name, error)
        else:
            self.state = StoreState.AVAILABLE
            log.info("limits are counted in the store again")

    def _note_error(self, name: str, error: KVError) -> None:
        if isinstance(error, PartialFailure):  # a rate limit reads its two counters in one batch
            error = next(iter(error.errors.values()))
        state = StoreState.FORBIDDEN if isinstance(error, AuthError) else StoreState.UNAVAILABLE
        if state is not self.state:
            about = {"why": str(error)}
            if state is StoreState.FORBIDDEN:
                about["advice"] = "give this gateway a token with --read rate: --write rate:"
            log.warning("limits are counted without the store, by this gateway alone", **about)
        self.state = state
        self._failed_name = name

    def _limits(self, caller: str) -> Limits:
        own = self._records.get(limits_key(caller))
        if not isinstance(own, dict):
            return self._default
        return read(Limits, asdict(self._default) | own) or self._default

    def _rate_limit(self, name: str, limit: int = 1) -> recipes.aio.AsyncRateLimit:
        return recipes.rate_limit(self._db, name, limit, WINDOW_S, timeout=_TIMEOUT_S)


def _tokens_name(caller: str) -> str:
    return f"model-tokens:{caller}"


def _over_limit(what: str, wait_s: float) -> Problem:
    message = f"this key may use {what}: try again in {wait_s:.0f} s"
    code = "rate_limit_exceeded"
    return Problem(HTTPStatus.TOO_MANY_REQUESTS, message, code, retry_after_s=wait_s)
