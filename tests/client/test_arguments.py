"""Times and numbers as callers have them. `tests/libraries` has those of numpy and pandas."""

import time
from datetime import UTC, datetime, timedelta

import pytest

import kvstore
from kvstore import recipes
from kvstore.client.address import check_seconds
from kvstore.client.flows import ttl_ms_of
from kvstore.errors import BadRequest


def test_a_timedelta_is_a_time_to_live_and_a_timeout():
    assert ttl_ms_of(timedelta(minutes=1, milliseconds=5)) == 60_005
    assert check_seconds(timedelta(seconds=2), 5.0, "timeout") == 2


def test_recipes_take_a_timedelta_too(tmp_path):
    ttl = timedelta(seconds=30)
    with kvstore.open(tmp_path, durability="os") as db:
        recipes.queue(db, "jobs", ttl=ttl).put("a")
        with recipes.lock(db, "a", ttl=ttl) as lock, recipes.semaphore(db, "a", 1, ttl=ttl):
            assert lock.is_held
            left = db.get_entry("lock:a").expires_at - datetime.fromtimestamp(time.time(), UTC)
            assert timedelta(seconds=10) < left < timedelta(seconds=60)  # a node samples its clock
        with recipes.queue(db, "jobs", ttl=ttl).take() as job, recipes.announce(db, "b", ttl=ttl):
            assert job.value == "a"


@pytest.mark.parametrize(
    "ttl", [timedelta(0), timedelta(days=-1), timedelta(days=99_999), "1", True]
)
def test_other_times_to_live_are_refused(ttl):
    with pytest.raises(BadRequest, match="ttl"):
        ttl_ms_of(ttl)
