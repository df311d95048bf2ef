"""The Prometheus metrics of a gateway."""

from enum import StrEnum, auto
from functools import cache
from typing import Final, NamedTuple

from prometheus_client import CollectorRegistry, Counter, Histogram, generate_latest

from kvstore.serving.gateway.use import Use

_BUCKETS_S: Final = (0.05, 0.1, 0.25, 0.5, 1, 2, 5, 10, 20, 60, 120)

REVISIONS_MAX: Final = 8
"""Limit on the revisions per model that have time series. The least recently used is dropped."""


class Outcome(StrEnum):
    """How a request to one model replica ended: the values of the metric label ``outcome``."""

    ANSWERED = auto()
    REFUSED = auto()
    FAILED = auto()
    UNAVAILABLE = auto()


class _RevisionSeries(NamedTuple):
    attempts: dict[Outcome, Counter]
    first_text: Histogram


class GatewayMetrics:
    """Counts requests, tokens, failures and latencies.

    The label ``key`` has only the public part of an API key.
    """

    def __init__(self) -> None:
        registry = CollectorRegistry()
        self._registry = registry
        requests = Counter(
            "kvstore_models_requests",
            "Requests, by their HTTP status: 502 if a stream broke, 499 if the client left.",
            ["model", "key", "status"],
            registry=registry,
        )
        tokens = Counter(
            "kvstore_models_tokens",
            "Tokens of prompts and answers.",
            ["model", "key", "kind"],
            registry=registry,
        )
        first_text = Histogram(
            "kvstore_models_first_text_seconds",
            "Time to the first token of a streamed answer.",
            ["model"],
            registry=registry,
            buckets=_BUCKETS_S,
        )
        self._failures = Counter(
            "kvstore_models_replica_failures",
            "Attempts that failed at a replica, before the first token or after it.",
            ["model", "replica"],
            registry=registry,
        )
        self._attempts = Counter(
            "kvstore_models_revision_attempts",
            "Attempts at replicas, by outcome: `answered`, `refused` (a 4xx), `failed` (a 5xx, an "
            "abort, a broken answer or a timeout) or `unavailable`. A model has series for the "
            f"{REVISIONS_MAX} revisions that it used last.",
            ["model", "revision", "outcome"],
            registry=registry,
        )
        self._revision_first_text = Histogram(
            "kvstore_models_revision_first_text_seconds",
            "Time from the start of an attempt to the first token of its streamed answer.",
            ["model", "revision"],
            registry=registry,
            buckets=_BUCKETS_S,
        )
        self._without_store = Counter(
            "kvstore_models_limits_without_store",
            "Requests whose limits were checked against this gateway's own counts alone, because "
            "the store was `unavailable` or the gateway's token was `forbidden` to use `rate:`.",
            ["reason"],
            registry=registry,
        )
        for reason in ("unavailable", "forbidden"):  # export 0, so alerts see the first increase
            self._without_store.labels(reason)
        self._revisions: dict[str, dict[str, _RevisionSeries]] = {}
        """By model and revision, with the least recently used revision first."""
        # Looking up the labels costs more than counting.
        self._requests = cache(requests.labels)
        self._tokens = cache(tokens.labels)
        self._first_text = cache(first_text.labels)

    def note_request(self, model: str, caller: str, status: int, use: Use | None) -> None:
        """Count a request with its tokens, and record its time to first token."""
        self._requests(model, caller, int(status)).inc()
        if use is not None:
            self._tokens(model, caller, "prompt").inc(use.prompt)
            self._tokens(model, caller, "answer").inc(use.answer)
            if use.first_text_s is not None:
                self._first_text(model).observe(use.first_text_s)

    def note_failure(self, model: str, replica: str) -> None:
        """Count a failed attempt to get a response from one of a model's replicas."""
        self._failures.labels(model, replica).inc()

    def note_attempt(
        self, model: str, revision: str, outcome: Outcome, first_text_s: float | None
    ) -> None:
        """Count one attempt to get a response from a replica, by model revision and outcome.

        Also record the time to first token, ``first_text_s``, unless it is None.
        """
        revisions = self._revisions.setdefault(model, {})
        series = revisions.pop(revision, None) or self._add_series(model, revision)
        revisions[revision] = series
        if len(revisions) > REVISIONS_MAX:
            self._remove_series(model, next(iter(revisions)))
        series.attempts[outcome].inc()
        if first_text_s is not None:
            series.first_text.observe(first_text_s)

    def note_limits_without_store(self, reason: str) -> None:
        """Count a request whose rate limits were checked without the cluster's shared counters."""
        self._without_store.labels(reason).inc()

    def _add_series(self, model: str, revision: str) -> _RevisionSeries:
        attempts = {each: self._attempts.labels(model, revision, each) for each in Outcome}
        return _RevisionSeries(attempts, self._revision_first_text.labels(model, revision))

    def _remove_series(self, model: str, revision: str) -> None:
        del self._revisions[model][revision]
        for outcome in Outcome:
            self._attempts.remove(model, revision, outcome)
        self._revision_first_text.remove(model, revision)

    def exposition(self) -> bytes:
        """Return the metrics in Prometheus's text format."""
        return generate_latest(self._registry)
