"""`restore --at` into the same store, with a time after the newest point."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from kvstore.backup import history
from kvstore.cli.backups import activity, points
from kvstore.errors import Unavailable
from tests.support.clocks import told_time
from tests.support.cluster_processes import command_here
from tests.support.points import taking_rounds
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.long

EVERY_S = 0.001
UNSURE = "cannot tell whether the backup was still running"


@pytest.fixture
def place(tmp_path):
    return tmp_path / "points"


@pytest.fixture
def rounds(node_url, node_db, place, monkeypatch):
    """A backup with a base and a delta. Its next round is overdue, unless the test takes it."""
    monkeypatch.setattr(activity, "LATE_ROUND_WAIT_S", 0)
    node_db.put_many({"a": 1, "b": 2, "large": bytes(1_200_000)})
    with taking_rounds(node_url, place) as found:
        found.writer._every_s = EVERY_S
        found.take()
        node_db.put("a", 3)
        found.take()
        yield found


@pytest.fixture
def run(node_url, place):
    def run(command, status=0, url=node_url):
        done = command_here(*command.split(), str(place), url=url)
        assert done.returncode == status, done.stderr
        return done.stdout + done.stderr

    return run


def time_after_interval():
    time = datetime.now(UTC) + timedelta(seconds=3 * EVERY_S)
    wait_for(lambda: datetime.now(UTC) > time, "the interval has passed")
    return time.isoformat()


def report_stop(rounds):
    assert command_here("backup", "--stopped", url=rounds.url).returncode == 0


@pytest.mark.parametrize("end", ["died", "stopped on purpose", "moved to another folder"])
def test_only_times_after_the_last_round_are_refused(rounds, node_db, run, tmp_path, end):
    idle = time_after_interval()
    last = rounds.take()
    node_db.put("later", 3)
    late = time_after_interval()
    if end == "stopped on purpose":
        report_stop(rounds)
    elif end == "moved to another folder":
        with taking_rounds(rounds.url, tmp_path / "other") as other:
            other.take()
    for options in ("--exact --yes", "--dry-run"):
        assert f"use --at {last.number}" in run(f"restore --at {late} {options}", status=2)
    assert node_db.get("later") == 3
    for at in (idle, last.taken_at.isoformat(), last.number):
        assert "the backup was" not in run(f"restore --at {at} --keep-existing")


def test_a_time_is_refused_only_if_the_store_has_changed(rounds, node_db, run):
    report_stop(rounds)
    assert "the store still equals point 2 " in run("restore --at 0s --exact --yes")
    node_db.put("b", 4)
    run("restore --at 0s --keep-existing", status=2)
    rounds.take()
    node_db.delete("b")
    run(f"restore --at {time_after_interval()} --keep-existing", status=2)


def test_the_current_interval_is_accepted(rounds, node_db, run):
    rounds.writer._every_s = 3_600
    rounds.take()
    node_db.put("later", 3)
    assert "the backup was" not in run("restore --at 0s --keep-existing")
    report_stop(rounds)
    run(f"restore --at {time_after_interval()} --keep-existing", status=2)


def test_a_late_round_is_waited_for(rounds, node_db, run, monkeypatch):
    async def take_round_after_asking(*arguments):
        answer = await ask(*arguments)
        await asyncio.to_thread(rounds.take)
        return answer

    ask = activity._ask_nodes
    monkeypatch.setattr(activity, "_ask_nodes", take_round_after_asking)
    monkeypatch.setattr(activity, "LATE_ROUND_WAIT_S", WAIT_S)
    node_db.put("later", 3)
    assert "the backup was" not in run(f"restore --at {time_after_interval()} --keep-existing")


def test_a_restore_warns_if_no_node_answers(rounds, run, monkeypatch):
    async def fail(*_):
        raise Unavailable("no node answers")

    monkeypatch.setattr(activity, "_ask_nodes", fail)
    assert UNSURE in run("restore --at 0s --keep-existing")


@pytest.mark.parametrize("error_days", [-1, 1])
def test_an_age_counts_back_from_the_time_of_the_cluster(rounds, run, monkeypatch, error_days):
    class WrongClock(type):
        def __instancecheck__(cls, value):
            return isinstance(value, datetime)

    class WrongDatetime(datetime, metaclass=WrongClock):
        @classmethod
        def now(cls, tz=None):
            return datetime.now(tz) + timedelta(days=error_days)

    for module in (history, points):
        monkeypatch.setattr(module, "datetime", WrongDatetime)
    assert "using point 2 " in run("restore --at 0s --dry-run")
    assert "before the oldest point" in run("restore --at 1h --dry-run", status=2)


def test_an_age_is_refused_while_the_time_is_unknown(rounds, run, monkeypatch):
    monkeypatch.setattr(points, "cluster_time", told_time(0))
    assert "does not know the time" in run("restore --at 0s --dry-run", status=3)
    assert "using point 2 " in run("restore --at 2 --dry-run")
