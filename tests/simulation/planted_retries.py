"""Bugs in the client's retries, which `test_bursts` and `test_retry_credits` find."""

from __future__ import annotations

from math import inf

from kvstore.client.reasons import Reason
from kvstore.client.retry import CREDITS_MAX, RetryBudget
from kvstore.client.retry_policy import RULES, CallTimes, Retry, RetryPolicy, Rule


def no_wait(patch):
    patch.setattr(RetryPolicy, "await_credit", lambda *_: False)


def no_refund(patch):
    patch.setattr(RetryBudget, "refund", lambda _: None)


def no_probes(patch):
    patch.setattr(CallTimes, "patience_s", lambda *_: inf)


def full_disk_waits(patch):
    patch.setitem(RULES, Reason.OTHER_LIMIT, Rule(Retry.AWAIT_CREDIT, same_node=True))


def short_attempts_until_empty(patch):
    patch.setattr(RetryBudget, "is_half_full", lambda budget, _: budget.credits >= 1)


def idle_client_keeps_long_attempts(patch):
    patch.setattr(RetryBudget, "is_half_full", lambda budget, _: budget.credits >= CREDITS_MAX / 2)


def long_attempts_with_other_nodes(patch):
    has_short = RetryPolicy.has_short_attempts
    patch.setattr(RetryPolicy, "has_short_attempts", lambda self, _, now: has_short(self, 1, now))


def waiting_takes_the_last_credit(patch):
    patch.setattr("kvstore.client.retry_policy.CREDITS_FOR_FAILOVER", 0)


def sent_without_credit(patch):
    patch.setattr("kvstore.client.core._needs_credit", lambda _: False)


def refusal_clears_ambiguous(patch):
    after_error = RetryPolicy.after_error

    def bad(policy, run, *arguments, **options):
        after_error(policy, run, *arguments, **options)
        run.ambiguous = run.reason is Reason.UNKNOWN

    patch.setattr(RetryPolicy, "after_error", bad)
