"""The kinds of delay that a watch logs (`kvstore.client.delays`). It retries without a timeout."""

from enum import Enum

from kvstore.client.core import ClientCore


class Delay(Enum):
    """What a watch is waiting for. The value is part of the warning."""

    SUBSCRIBING = "trying to subscribe"
    RECEIVING = "receiving one message"
    FETCHING = "trying to fetch the current keys after a reset"


def warn_of_delay(core: ClientCore, prefix: bytes, delay: Delay, since: float, cause: str) -> None:
    """Log a delay of the watch of `prefix`, unless it is short or was logged recently."""
    core.delays.warn(f"watch of {prefix!r:.80}", delay.value, since, cause)
