"""Judges the answers of a run: which outcomes the faults explain, and which fail the run."""

from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

    from examples.model_service.conversations import Answer

REFUSED_REVISION = 3
"""The revision that fails its checks, so that no replica may serve it."""


class Outcome(StrEnum):
    """What became of a question."""

    WHOLE = "whole"
    MODEL_MISTAKE = "whole, with a mistake of the model"
    KILLED = "broken, through a killed process"
    BROKEN = "broken, through others"
    MISSING = "none at all"
    WRONG = "wrong"
    FORBIDDEN = "from a revision that must not answer"

    @property
    def is_failure(self) -> bool:
        """Whether the service is at fault."""
        return self not in (Outcome.WHOLE, Outcome.MODEL_MISTAKE, Outcome.KILLED)


def outcome_of(answer: Answer, killed: set[str], replay: Callable[[Answer], str]) -> Outcome:
    """Classify an answer.

    Args:
        answer: What the caller received.
        killed: The ports of the gateways and replicas that were killed, or whose engine was.
        replay: Returns what the same revision answers without the service.
    """
    if answer.revision == REFUSED_REVISION:
        return Outcome.FORBIDDEN
    if not answer.text:
        return Outcome.MISSING
    if answer.is_broken:
        ports = {port_of(answer.replica), port_of(answer.gateway)}
        return Outcome.KILLED if ports & killed else Outcome.BROKEN
    if answer.is_wrong:
        return Outcome.MODEL_MISTAKE if answer.text == replay(answer) else Outcome.WRONG
    return Outcome.WHOLE


def port_of(address: str) -> str:
    """Return the port, which tells all processes of this machine apart."""
    return address.rpartition(":")[2]
