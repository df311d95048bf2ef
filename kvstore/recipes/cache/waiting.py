"""Decides what a caller does while a cached result is missing: wait, claim the key, or run.

The value of the key says who computes the result:

=============  ================================================================================
``computing``  the process that runs the function
``run``        a random id of this run
``seconds``    how long it has been running
``attempt``    the id of the first run. A run that is started after ``wait=`` keeps it, and any
               run of an attempt may store its result.
``follows``    the attempt before it, if that was cancelled or invalidated
=============  ================================================================================

A run that fails deletes the key, and all who waited for it run the function at once. An attempt
that is cancelled or invalidated leaves only ``follows``, and the key of a process that died
expires. Neither says that the function fails, so one caller runs it and the others wait once more.
"""

from enum import Enum, auto
from typing import Any, Final
from uuid import uuid4

from kvstore.recipes.clock import boot_time
from kvstore.recipes.process_name import this_process

_UNRENEWED_SHARE: Final = 0.6
"""Fraction of its time to live after which an unrenewed key that vanishes counts as expired.

Expiry means that the computing process died, whereas deletion means that the function failed.
"""


class Step(Enum):
    """The next action of a caller that found no cached result."""

    WAIT = auto()
    CLAIM = auto()
    """Claim the key, and wait if another caller was faster."""
    CLAIM_AND_RUN = auto()
    """Claim the key, and run the function even if another caller was faster."""
    RUN = auto()


class Caller:
    """The state of one call of a cached function after a cache miss.

    The call either waits for another caller's result, or claims the cache key and runs the
    function.

    Args:
        wait_s: Seconds to wait for another caller's run of the function before starting a second.
        hold_s: The time to live, in seconds, of the claim on the cache key while the function runs.
    """

    def __init__(self, wait_s: float, hold_s: float) -> None:
        self._wait_s = wait_s
        self._hold_s = hold_s
        self._awaited: dict[str, Any] = {}
        self._awaited_since = 0.0
        """When the awaited run began, at the latest."""
        self._renewed_at = 0.0
        self._has_waited_again = False
        self._claim: dict[str, Any] = {}
        self._claimed_at = 0.0

    @property
    def attempt(self) -> str:
        """The id that this caller writes to the cache key before it computes the missing value.

        The computed value is stored only if the key still has this id. Invalidating the key removes
        the id, so a value that became stale during the computation is not cached.
        """
        return str(self._claim["attempt"])

    def step(self, stored: dict[str, Any], now: float, expires_in_s: float) -> Step:
        """Decide whether to wait, claim the cache key or run the function, after a cache miss.

        Args:
            stored: The key's current value, which says who is computing the result, if anybody.
            now: The current time in seconds.
            expires_in_s: The key's remaining time to live.
        """
        is_running = "computing" in stored
        if self._awaited and stored.get("attempt") != self._awaited["attempt"]:
            has_died = now - self._renewed_at > _UNRENEWED_SHARE * self._hold_s
            has_failed = not has_died and stored.get("follows") != self._awaited["attempt"]
            if has_failed or self._has_waited_again:
                return Step.RUN if is_running else Step.CLAIM_AND_RUN
            self._awaited = {}
            self._has_waited_again = True
        if not is_running:
            return Step.CLAIM
        if stored != self._awaited:
            self._awaited = stored
            # `expires_in_s` depends on the clocks of two machines, so it is only used to recognise
            # a process that died before this caller arrived.
            self._renewed_at = now - max(self._hold_s - expires_in_s, 0)
            self._awaited_since = now - stored["seconds"]
        return Step.WAIT if now - self._awaited_since < self._wait_s else Step.CLAIM

    def begin_run(self, replaced: dict[str, Any]) -> None:
        """Prepare the marker that tells other callers that this one is computing the result.

        Afterwards, the method `claim` returns the marker, to be written to the cache key.

        Args:
            replaced: The cache key's current value, which the marker will overwrite.
        """
        run = uuid4().hex
        # If `replaced` is the marker of a run that is taking too long, keep its `attempt` id. Then
        # both runs may store the result, and the first to finish does. `follows` is the id of the
        # previous attempt, if that was cancelled or invalidated.
        self._claim = {
            "computing": this_process(),
            "run": run,
            "attempt": replaced.get("attempt", run),
            "follows": replaced.get("follows"),
        }
        self._claimed_at = boot_time()

    def claim(self) -> dict[str, Any]:
        """Return the marker to store in the cache key while this caller runs the function."""
        return self._claim | {"seconds": boot_time() - self._claimed_at}
