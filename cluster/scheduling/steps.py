"""The interface of background work that can be divided into steps of any length."""

from typing import Final, Protocol

WHOLE_STEP_MS: Final = 50
"""The interval of a busy node's timer. No step covers a longer interval."""


class SteppedWork(Protocol):
    """Work that gets a budget from the node's timer, and spends it in steps."""

    @property
    def has_step(self) -> bool:
        """Whether both work and budget are left."""

    def step(self, interval_ms: int) -> None:
        """Do the work that is due in this interval, which takes up to about a tenth of it."""
