"""Errors can be pickled, as a process pool does to hand them from worker to caller."""

import pickle

import pytest

from kvstore.errors import (
    DeadlineExceeded,
    KVError,
    OutcomeUnknown,
    Overloaded,
    PartialFailure,
    VersionConflict,
)


@pytest.mark.parametrize(
    "error",
    [
        DeadlineExceeded("late"),
        VersionConflict("changed", "1.2.3"),
        OutcomeUnknown("who knows", "1-2-"),
        Overloaded("full", 0.5),
        PartialFailure("some", {b"a": Overloaded("full", 0.5)}),
    ],
)
def test_errors_survive_pickling(error: KVError) -> None:
    back = pickle.loads(pickle.dumps(error))
    assert type(back) is type(error)
    assert str(back) == str(error)
    assert repr(vars(back)) == repr(vars(error))
