"""The states of a job that a worker has taken, and what each call does in each state.

A state says what this worker has done with the job, and not whether it still holds it. The hold can
expire at any moment, so the conditions of an action's write decide what a late worker changes.

`TRANSITIONS` has all changes that a call makes. They precede the call's action, so a `fail` that
raises has still ended the attempt. Three more changes follow from results:

    the cluster has answered a `REMOVE`           any state       -> ENDED
    the transaction has committed                 IN_TRANSACTION  -> CLOSED
    it has ended without a confirmed commit       IN_TRANSACTION  -> UNCOMMITTED

A late worker may finish its job with a plain `done`, because it has done the work. After
`done(tx=)` it may not, because the work was in a transaction that may not have committed.
"""

from enum import Enum, auto
from typing import Final


class State(Enum):
    """What the worker has done with its job."""

    TAKEN = auto()
    FAILED = auto()
    ENDED = auto()
    """Finished or given back, without a transaction."""
    IN_TRANSACTION = auto()
    """A running transaction will remove the job."""
    UNCOMMITTED = auto()
    """That transaction has failed, or its outcome is unknown."""
    CLOSED = auto()
    """Finished, failed or given back after `done(tx=)`."""


class Event(Enum):
    """A call of the worker, or an end of the job's ``with`` block."""

    DONE = auto()
    DONE_IN_TX = auto()
    FAIL = auto()
    GIVE_BACK = auto()
    BLOCK_ENDS = auto()
    BLOCK_RAISES = auto()
    BLOCK_INTERRUPTED = auto()
    """By a cancellation, Ctrl-C or `sys.exit`; or any end after a reported loss of the job."""


class Action(Enum):
    """What the job does for an event."""

    NOTHING = auto()
    REMOVE = auto()
    """Delete the job, or raise `JobLost` if it is gone."""
    REMOVE_IF_HELD = auto()
    REMOVE_IN_TX = auto()
    """Add the job's deletion to the transaction, or raise `LeaseLost` if the hold has ended."""
    FAIL = auto()
    FAIL_IF_HELD = auto()
    GIVE_BACK = auto()
    REFUSE = auto()
    """Give the job back and raise `BadRequest`: its removal would lose the transaction's writes."""


TRANSITIONS: Final[dict[State, dict[Event, tuple[Action, State]]]] = {
    State.TAKEN: {
        Event.DONE: (Action.REMOVE, State.TAKEN),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.IN_TRANSACTION),
        Event.FAIL: (Action.FAIL, State.FAILED),
        Event.GIVE_BACK: (Action.GIVE_BACK, State.ENDED),
        Event.BLOCK_ENDS: (Action.REMOVE, State.TAKEN),
        Event.BLOCK_RAISES: (Action.FAIL, State.FAILED),
        Event.BLOCK_INTERRUPTED: (Action.GIVE_BACK, State.ENDED),
    },
    State.FAILED: {
        Event.DONE: (Action.REMOVE, State.FAILED),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.CLOSED),
        Event.FAIL: (Action.FAIL, State.FAILED),  # repeats a call that has raised
        Event.GIVE_BACK: (Action.NOTHING, State.FAILED),
        Event.BLOCK_ENDS: (Action.NOTHING, State.FAILED),
        Event.BLOCK_RAISES: (Action.NOTHING, State.FAILED),
        Event.BLOCK_INTERRUPTED: (Action.NOTHING, State.FAILED),
    },
    State.ENDED: {
        Event.DONE: (Action.REMOVE, State.ENDED),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.CLOSED),
        Event.FAIL: (Action.NOTHING, State.ENDED),
        Event.GIVE_BACK: (Action.NOTHING, State.ENDED),
        Event.BLOCK_ENDS: (Action.NOTHING, State.ENDED),
        Event.BLOCK_RAISES: (Action.NOTHING, State.ENDED),
        Event.BLOCK_INTERRUPTED: (Action.NOTHING, State.ENDED),
    },
    State.IN_TRANSACTION: {
        Event.DONE: (Action.REFUSE, State.CLOSED),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.IN_TRANSACTION),
        Event.FAIL: (Action.FAIL, State.CLOSED),
        Event.GIVE_BACK: (Action.GIVE_BACK, State.CLOSED),
        Event.BLOCK_ENDS: (Action.REFUSE, State.CLOSED),
        Event.BLOCK_RAISES: (Action.FAIL, State.CLOSED),
        Event.BLOCK_INTERRUPTED: (Action.GIVE_BACK, State.CLOSED),
    },
    State.UNCOMMITTED: {
        Event.DONE: (Action.REMOVE_IF_HELD, State.CLOSED),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.IN_TRANSACTION),
        Event.FAIL: (Action.FAIL, State.CLOSED),
        Event.GIVE_BACK: (Action.GIVE_BACK, State.CLOSED),
        Event.BLOCK_ENDS: (Action.FAIL_IF_HELD, State.CLOSED),
        Event.BLOCK_RAISES: (Action.FAIL, State.CLOSED),
        Event.BLOCK_INTERRUPTED: (Action.GIVE_BACK, State.CLOSED),
    },
    State.CLOSED: {
        Event.DONE: (Action.NOTHING, State.CLOSED),
        Event.DONE_IN_TX: (Action.REMOVE_IN_TX, State.CLOSED),
        Event.FAIL: (Action.NOTHING, State.CLOSED),
        Event.GIVE_BACK: (Action.NOTHING, State.CLOSED),
        Event.BLOCK_ENDS: (Action.NOTHING, State.CLOSED),
        Event.BLOCK_RAISES: (Action.NOTHING, State.CLOSED),
        Event.BLOCK_INTERRUPTED: (Action.NOTHING, State.CLOSED),
    },
}
"""The action and the next state, for each state and event."""
