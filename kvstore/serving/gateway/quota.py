"""A gateway's local counters for one rate limit. There is no I/O, and the time is passed in.

The store counts for all gateways, in a sliding window (`kvstore.recipes.rate_limit`). A gateway
repeats that arithmetic with the amounts that it has admitted itself. These are a lower bound of the
true usage, so they always apply, and an exhausted limit stays exhausted when the store is slow.

While the store does not answer, its last answer also applies: the usage of other gateways that it
showed, and the time until which it refused the key.
"""

from typing import Final, NamedTuple

from kvstore.recipes.allowance import Allowance, seconds_to_wait

WINDOW_S: Final = 60.0


class _StoreAnswer(NamedTuple):
    at: float
    limit: int
    allowance: Allowance
    used_by_others: float


class Quota:
    """A sliding-window count of one API key's requests or tokens. Times are wall-clock seconds."""

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        """This gateway's own usage, by the number of the window."""
        self._last_answer: _StoreAnswer | None = None

    def add(self, amount: int, now: float) -> None:
        """Add ``amount`` requests or tokens to this gateway's count for the current time window."""
        window = int(now // WINDOW_S)
        if window not in self._counts:
            self._counts = {old: count for old, count in self._counts.items() if old >= window - 2}
        self._counts[window] = self._counts.get(window, 0) + amount

    def used(self, now: float) -> float:
        """Return this gateway's own usage in the sliding window."""
        previous, current, share = self._windows(now)
        return previous * (1 - share) + current

    def note_answer(self, limit: int, allowance: Allowance, now: float) -> None:
        """Remember the store's latest answer to a rate limit check, for `estimated_allowance`.

        Call this after `add` has counted the request that was checked.
        """
        others = limit - allowance.left - self.used(now)
        # The store rounds `left` down, so a difference below 1 may be only a rounding error.
        self._last_answer = _StoreAnswer(now, limit, allowance, others if others >= 1 else 0)

    def own_allowance(self, limit: int, now: float) -> Allowance:
        """Check whether one more request or token is allowed, using only this gateway's counts."""
        return _allowance(limit, *self._windows(now))

    def estimated_allowance(self, limit: int, now: float) -> Allowance:
        """Estimate whether one more request or token is allowed, while the store is unavailable.

        The estimate uses this gateway's own counts, and the store's last answer (`note_answer`).
        """
        previous, current, share = self._windows(now)
        if (last := self._last_answer) is not None:
            refused_for_s = last.at + last.allowance.wait - now
            if not last.allowance.allowed and refused_for_s > 0 and limit <= last.limit:
                return Allowance(allowed=False, left=0, wait=refused_for_s)
            # The store does not say when other gateways' usage was counted. Assume the previous
            # window, which expires first, so that no key is refused longer than by the store.
            window, share_then = divmod(last.at / WINDOW_S, 1.0)
            if window == now // WINDOW_S:
                previous += int(last.used_by_others / (1 - share_then))
        return _allowance(limit, previous, current, share)

    def _windows(self, now: float) -> tuple[int, int, float]:
        """Return (count in the previous time window, count in the current one, elapsed fraction).

        The fraction, from 0 to 1, says how much of the current window has passed.
        """
        window, share = divmod(now / WINDOW_S, 1.0)
        return self._counts.get(int(window) - 1, 0), self._counts.get(int(window), 0), share


def _allowance(limit: int, previous: int, current: int, share: float) -> Allowance:
    left = limit - previous * (1 - share) - current
    if left >= 1:
        return Allowance(allowed=True, left=int(left), wait=0.0)
    wait_s = seconds_to_wait(limit, WINDOW_S, previous, current, share)
    return Allowance(allowed=False, left=0, wait=wait_s)
