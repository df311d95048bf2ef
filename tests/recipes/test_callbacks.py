"""A callback of the user never ends the work in the background, and is told of every change."""

import asyncio

import pytest

import kvstore
from kvstore import recipes
from tests.support.waiting import until, wait_for


def raising(error):
    def callback(*_):
        raise error

    return callback


@pytest.mark.parametrize("error", [ValueError, kvstore.ClientClosed, SystemExit])
def test_a_copy_goes_on_after_an_error_in_its_callback(db, caplog, error):
    prefix = f"{{{error.__name__}}}"
    with recipes.live_copy(db, prefix, on_change=raising(error("mistyped"))) as copy:
        db.put(prefix + "a", 1)
        db.delete(prefix + "a")
        db.put(prefix + "b", 2)
        wait_for(lambda: prefix + "b" in copy, "the copy follows")
    assert f"on_change of the key '{prefix}a' raised" in caplog.text
    assert "mistyped" in caplog.text


@pytest.mark.parametrize("error", [ValueError, asyncio.CancelledError])
async def test_an_asyncio_copy_goes_on_too(tmp_path, caplog, error):
    async with (
        kvstore.open_async(tmp_path, durability="os", timeout=60) as db,
        recipes.live_copy(db, "{a}", on_change=raising(error)) as copy,
    ):
        await db.put("{a}1", 1)
        await db.put("{a}2", 2)
        await until(lambda: len(copy) == 2, "the copy follows")
    assert "on_change of the key '{a}1' raised" in caplog.text


def test_an_error_at_the_start_is_raised_to_the_caller(db):
    db.put("{start}a", 1)
    with pytest.raises(ValueError, match="mistyped"):
        recipes.live_copy(db, "{start}", on_change=raising(ValueError("mistyped"))).__enter__()


def test_an_error_in_on_lost_is_logged_and_the_lease_can_be_taken_again(db, caplog):
    lease = recipes.lease(db, "lost", ttl=0.5, on_lost=raising(ValueError))
    with lease:
        db.delete("lost")
        wait_for(lambda: "on_lost of the lease on 'lost'" in caplog.text, "the error is logged")
    with lease:
        assert db.get("lost")


def test_values_that_python_calls_equal_are_changes(db):
    changes = [0, False, 0.0, -0.0, [1], [True], {1: 0}, {True: 0}, {True: False}, float("nan")]
    seen = []
    copy = recipes.live_copy(db, "{equal}", on_change=lambda key: seen.append(copy[key]))
    with copy:
        for value in [*changes, "end"]:
            db.put("{equal}a", value)
            db.put("{equal}a", value)  # no change
        wait_for(lambda: "end" in seen, "the copy follows")
    assert repr(seen) == repr([*changes, "end"])
