"""The log of slow calls.

The node that a client has called measures the time from accepting the request to answering it. That
includes forwarding, the quorum and the disk. Keys can be secrets, such as session ids, so a line
has a key only if the operator asks for that. It never has a value.
"""

import time
from collections.abc import Sequence
from math import inf
from typing import Final

from kvstore.client.outcomes import shown, text_key
from kvstore.cluster.operations import Operation, Result, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.common.log import get_logger
from kvstore.node.ports.request_metrics import OPERATIONS, by_key, key_of, outcome_of, size_of
from kvstore.security.access import Access

log = get_logger(__name__)

INTERVAL_S: Final = 1.0
"""Minimum time between two lines. When a node is slow, thousands of calls are slow together."""


class SlowCalls:
    """Logs slow calls at a limited rate.

    Args:
        slot_count: The number of slots for user keys.
        threshold_ms: 0 turns the log off.
    """

    def __init__(self, slot_count: int, *, threshold_ms: int, shows_keys: bool) -> None:
        self._slot_count = slot_count
        self.threshold_s = threshold_ms / 1_000 or inf
        """Calls that take longer than this are slow."""
        self._shows_keys = shows_keys
        self._logged_at = -inf
        self._not_logged = 0

    def add(
        self, caller: Access, ops: Sequence[Operation], results: Sequence[Result], seconds: float
    ) -> None:
        """Log a slow call, or only count it if the last line is recent."""
        now = time.monotonic()
        if now - self._logged_at < INTERVAL_S:
            self._not_logged += 1
            return
        pairs = by_key(ops, results)
        first, _ = pairs[0]
        key = key_of(first)
        log.info(
            "slow call",
            operation="+".join(sorted({OPERATIONS[type(op)] for op in ops})),
            ms=round(1_000 * seconds),
            outcome=outcome_of(results),
            operations=len(pairs),
            bytes=sum(size_of(op, result) for op, result in pairs),
            slot=first.slot if type(first) is Scan else slot_of(key, self._slot_count),
            token=caller.name,
            address=caller.address,
            not_logged=self._not_logged,
            **({"key": shown(text_key(key))} if self._shows_keys else {}),
        )
        self._logged_at = now
        self._not_logged = 0
