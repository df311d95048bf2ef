"""Logs why a watch is delayed.

A running watch waits and retries without a timeout, so the log is the only place that can name the
cause. Short delays, such as a failover, are normal and are not logged. A client may have a thousand
watches that are delayed by the same fault, so they share one rate limit.
"""

from __future__ import annotations

import logging
from enum import Enum
from math import inf
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from kvstore.client.core import ClientCore

log = logging.getLogger(__name__)

QUIET_S: Final = 5.0
"""A delay is logged once it has lasted this long."""

REPEAT_S: Final = 30.0
"""Minimum interval between two warnings of a client about the same kind of delay."""


class Delay(Enum):
    """What a watch is waiting for. The value is part of the warning."""

    SUBSCRIBING = "trying to subscribe"
    RECEIVING = "receiving one message"
    FETCHING = "trying to fetch the current keys after a reset"


class _WarnedAt(dict[Delay, float]):
    """When a client last logged each kind of delay."""


def warn_of_delay(core: ClientCore, prefix: bytes, delay: Delay, since: float, cause: str) -> None:
    """Log a delay of the watch of `prefix`, unless it is short or was logged recently."""
    now = core.now()
    if now - since < QUIET_S:
        return
    warned_at = core.process_local(_WarnedAt)
    if now - warned_at.get(delay, -inf) >= REPEAT_S:
        warned_at[delay] = now
        seconds = now - since
        log.warning("watch of %.80r has been %s for %d s: %s", prefix, delay.value, seconds, cause)
