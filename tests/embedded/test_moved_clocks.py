"""In a user's test, expiry follows the test's wall clock, and timeouts follow the real clock."""

import asyncio
import subprocess
import sys
import time
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, date, datetime
from pathlib import Path
from unittest import mock

import pytest

import kvstore
from kvstore import recipes
from tests.support.doc_blocks import BLOCK
from tests.support.paths import ROOT
from tests.support.waiting import WAIT_S


@contextmanager
def with_mock(moment):
    steps = [moment.timestamp()]
    clocks = dict.fromkeys(["time", "monotonic"], lambda: sum(steps))
    clocks |= dict.fromkeys(["time_ns", "monotonic_ns"], lambda: int(sum(steps)) * 10**9)
    with mock.patch.multiple(time, **clocks):
        yield steps.append


@contextmanager
def with_freezegun(moment):
    from freezegun import freeze_time

    # freezegun reads all attributes of all modules, and transformers imports them on demand.
    with freeze_time(moment, real_asyncio=True, ignore=["transformers"]) as clock:
        yield clock.tick


@contextmanager
def with_time_machine(moment):
    from time_machine import travel

    with travel(moment.timestamp(), tick=False) as clock:
        yield clock.shift


LIBRARIES = [
    pytest.param(with_freezegun, marks=pytest.mark.libraries),
    pytest.param(with_time_machine, marks=pytest.mark.libraries),
]
PAST = datetime(2001, 1, 1, tzinfo=UTC)


@pytest.mark.parametrize("year", [2001, 2101])
@pytest.mark.parametrize("frozen", [with_mock, *LIBRARIES])
def test_the_next_call_sees_the_moved_clock(frozen, year):
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        db.incr("calls")
        with frozen(PAST.replace(year=year)) as advance:
            for is_absent in (
                lambda: db.get("session") is None,
                lambda: db.count("session") == 0,
                lambda: db.transact(lambda tx: tx.get("session")) is None,
            ):
                db.put("session", "ada", ttl=60)
                advance(59)
                assert not is_absent()
                advance(1)
                assert is_absent()
        assert db.incr("calls") == 2


@dataclass
class Visit:
    day: date


@pytest.mark.parametrize("frozen", LIBRARIES)
def test_a_field_can_hold_the_frozen_date(frozen, caplog):
    with frozen(PAST), kvstore.open(":memory:", timeout=WAIT_S) as db:
        visit = Visit(datetime.now(UTC).date())
        db.put("visit", visit)
        assert db.get("visit", type=Visit) == visit
    assert "Visit" not in caplog.text


@pytest.mark.parametrize("frozen", LIBRARIES)
def test_annotations_can_be_evaluated_while_the_time_is_frozen(frozen):
    """Under freezegun, they then name its subclasses of date and datetime."""
    with kvstore.open(":memory:", timeout=WAIT_S) as db:
        with frozen(PAST):

            @dataclass
            class Order:
                day: date
                aware: datetime
                naive: datetime | None

            now = datetime.now(UTC)
            order = Order(now.date(), now, now.replace(tzinfo=None))
            db.put("order", order)
            assert db.get("order", type=Order) == order
        assert db.get("order", type=Order) == order
        db.put("order", {"day": "Monday", "aware": PAST, "naive": None})
        with pytest.raises(kvstore.WrongType, match=r"\$\.day"):
            db.get("order", type=Order)


def test_a_time_before_1970_counts_as_1970():
    with kvstore.open(":memory:", timeout=WAIT_S) as db, with_mock(PAST.replace(year=1955)):
        db.put("session", "ada", ttl=60)
        assert db.get_entry("session").expires_at.timestamp() == 60


@pytest.mark.parametrize("frozen", LIBRARIES)
def test_a_directory_opens_and_runs_its_timers_while_the_time_is_frozen(frozen, tmp_path):
    with frozen(PAST) as advance, kvstore.open(tmp_path, timeout=WAIT_S) as db:
        with pytest.raises(recipes.NotAcquired):
            recipes.queue(db, "empty").take(0.05)
        db.put("session", bytes(2_000_000), ttl=60)
        with db.watch("session") as changes:
            advance(60)
            assert next(changes).value is None


@pytest.mark.parametrize("frozen", LIBRARIES)
def test_the_asyncio_client_sees_the_moved_clock(frozen):
    async def use(advance):
        async with kvstore.open_async(":memory:", timeout=WAIT_S) as db:
            jobs = recipes.queue(db, "mail")
            await jobs.put("later", delay=3_600)
            with pytest.raises(recipes.NotAcquired):
                await jobs.take(0.05)
            advance(3_600)
            async with await jobs.take(WAIT_S) as job:
                assert job.value == "later"

    with frozen(PAST) as advance:
        asyncio.run(use(advance))


@pytest.mark.libraries
def test_the_example_of_the_manual_works_as_the_first_use_of_the_package():
    """Its modules are then imported while the time is frozen."""
    section = (ROOT / "docs/use/testing.md").read_text().partition("## Test a time to live")[2]
    program = f"import kvstore\n{BLOCK.search(section)['source']}\n{AFTER_THE_EXAMPLE}"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=WAIT_S)


AFTER_THE_EXAMPLE = """
test_a_session_expires()
with kvstore.open(":memory:", timeout=100) as db:
    with freeze_time():
        db.incr("n")
    assert db.incr("n") == 2
"""


@pytest.mark.libraries
def test_a_store_survives_time_machine_2_which_moves_the_monotonic_clock_too():
    folder = Path(sys.prefix) / "time-machine-2"
    if not folder.exists():
        pytest.skip("`make check PARTS=libraries` installs time-machine 2")
    subprocess.run([sys.executable, "-c", TRAVELS, folder], check=True, timeout=WAIT_S)


TRAVELS = """
import sys, time
sys.path.insert(0, sys.argv[1])
import kvstore, time_machine

with kvstore.open(":memory:", timeout=100) as db:
    for moment in (4e9, 1e9, 4e9):
        with time_machine.travel(moment, tick=False) as clock, db.watch("session") as changes:
            assert time.monotonic() == moment
            db.put("session", "ada", ttl=60)
            assert next(changes).value == "ada"
            clock.shift(60)
            assert next(changes).value is None
        db.incr("travels")
    assert db.get("travels") == 3
"""
