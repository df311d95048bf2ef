"""Decides whether, where, when and for how long a request is tried again.

A node's error has a `Reason`, and each reason has one row in `RULES`. A request without an answer
is always retried, at another node. All retries end at the call's deadline.

There is no I/O and no clock here. `kvstore.client.retry` has the constants and the arithmetic, and
the routing table chooses among the other nodes. The core keeps track of operation ids, and of what
may have been written (rule 5 of `protocol.md`), so no decision here can make a result wrong.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from kvstore.client.exchange import NotSent, TimedOut
from kvstore.client.reasons import Reason, reason_of
from kvstore.client.retry import (
    ATTEMPT_S,
    RESERVE_S,
    RetryBudget,
    attempt_timeout_s,
    retry_delay_s,
)
from kvstore.client.routing import NOBODY

if TYPE_CHECKING:
    from random import Random

    from kvstore.client.exchange import Failure
    from kvstore.client.runs import Run
    from kvstore.cluster.operations import Failed


class Retry(Enum):
    """The condition under which an operation is sent again."""

    NEVER = auto()
    ALWAYS = auto()
    A_FEW_TIMES = auto()
    """Up to `UNKNOWN_ANSWERS_MAX` times."""
    IF_CREDIT = auto()
    """If the budget has a credit for the operation now."""


class Rule(NamedTuple):
    """How to retry after one kind of error."""

    retry: Retry
    same_node: bool = False
    """Whether the node is only busy. Another node would forward the request to it."""
    needs_time: bool = False
    """Whether the node may admit a request with a longer timeout. The refused attempt then counts
    with its whole timeout, so that attempts keep doubling (`attempt_timeout_s`)."""


RULES: Final = {
    Reason.FINAL: Rule(Retry.NEVER),
    Reason.ONE_SLOT_ONLY: Rule(Retry.NEVER),
    Reason.UNAVAILABLE: Rule(Retry.ALWAYS),
    Reason.NOT_A_MEMBER: Rule(Retry.ALWAYS),
    Reason.UNKNOWN: Rule(Retry.A_FEW_TIMES),
    Reason.BACKLOG: Rule(Retry.ALWAYS, same_node=True, needs_time=True),
    Reason.BACKLOG_TIMEOUT: Rule(Retry.ALWAYS, needs_time=True),
    Reason.NODE_QUEUE: Rule(Retry.IF_CREDIT, same_node=True, needs_time=True),
    Reason.OTHER_LIMIT: Rule(Retry.IF_CREDIT, same_node=True),
}

UNKNOWN_ANSWERS_MAX: Final = 4
"""Limit on retries of a write after "unknown" answers. Its outcome then stays unknown, because
the key log no longer has its id."""


class RetryPolicy:
    """The retry decisions of one client. The state of each request is in its `Run`.

    Args:
        budget: The client's retry budget.
        chance: The source of random numbers for backoff.
        retries_overload: Whether to make the retries that need a credit.
    """

    def __init__(self, budget: RetryBudget, chance: Random, *, retries_overload: bool) -> None:
        self._budget = budget
        self._chance = chance
        self._retries_overload = retries_overload

    def should_retry(self, run: Run, failed: Failed, now: float, *, progress: bool) -> bool:
        """Return whether to retry one operation of `run`, and take its credit if it needs one.

        `progress` says that the same response has a result for another operation. A node splits a
        large response in that way, so the retry needs no credit.
        """
        match RULES[reason_of(failed)].retry:
            case Retry.NEVER:
                return False
            case Retry.ALWAYS:
                return True
            case Retry.A_FEW_TIMES:
                return run.unknowns < UNKNOWN_ANSWERS_MAX
            case Retry.IF_CREDIT:
                return self._retries_overload and (progress or self._budget.spend(now))

    def after_error(self, run: Run, address: str, failed: Failed, now: float) -> None:
        """Schedule the retry of a request that the node at `address` has answered with `failed`."""
        reason = reason_of(failed)
        run.attempts += 1
        run.asked = NOBODY if RULES[reason].same_node else address
        if reason is Reason.UNKNOWN and now < run.node_until:  # a node's timeout does not count
            run.unknowns += 1
        backoff_s = retry_delay_s(run.attempts, self._chance)
        run.due = now + max(backoff_s, failed.retry_after_ms / 1_000)

    def after_no_answer(self, run: Run, address: str, failure: Failure, now: float) -> None:
        """Schedule the retry of a request that has got no answer from the node at `address`."""
        if isinstance(failure, TimedOut):
            self._budget.spend(now)
        run.asked = address
        run.due = now if run.attempts == 0 else now + retry_delay_s(run.attempts, self._chance)
        if isinstance(failure, NotSent) and failure.at_client_limit:
            run.due = now + RESERVE_S  # it has waited until too little time was left
        run.attempts += 1

    def after_stale_position(self, run: Run, now: float) -> None:
        """Schedule the retry of writes that have got new ids and newer log positions."""
        run.due = now + retry_delay_s(run.attempts, self._chance)
        run.attempts += 1

    def after_progress(self, run: Run) -> None:
        """Take back one step of the backoff, because a part of the request has succeeded."""
        run.attempts = max(0, run.attempts - 1)

    def has_short_attempts(self) -> bool:
        """Whether attempts leave time for a retry. Otherwise each gets the call's whole time."""
        return self._budget.credits >= 1.0


class CallTimes(msgspec.Struct):
    """The time limits of the attempts of one call, which sends about `size_bytes`."""

    started_at: float
    deadline: float
    size_bytes: int
    longest_s: float = 0.0

    def is_too_late(self, run: Run, now: float) -> bool:
        """Whether to give up a retry although the deadline has not passed."""
        # Among too many transactions, a shorter attempt is likely to end with an unknown outcome.
        needed_s = min(ATTEMPT_S, (self.deadline - self.started_at) / 4)
        return run.reason is Reason.BACKLOG and self.deadline - now < needed_s

    def short_attempt_s(self, runs: list[Run]) -> float:
        """Return the timeout for requests that are sent together, if attempts are short."""
        attempts = 0
        operations = 0
        for run in runs:
            attempts = max(attempts, run.attempts)
            operations += len(run.ops)
        return attempt_timeout_s(attempts, operations, self.size_bytes, self.longest_s)

    def note_attempt(self, left: list[Run], timeout_s: float, took_s: float) -> None:
        """Record an attempt after which the requests in `left` still have to be retried."""
        needs_time = any(RULES[run.reason].needs_time for run in left)
        self.longest_s = max(self.longest_s, timeout_s if needs_time else took_s)
