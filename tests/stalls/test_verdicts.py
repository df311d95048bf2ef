"""The rules by which `stalls` judges a cell. The fault lasts from second 0 to second 60."""

from types import SimpleNamespace

import pytest

import kvstore
from tests.stalls.verdicts import Event, Kind, Outcome, Verdict, judge, worst


def verdict_on(progress, *others, busy_from=0):
    events = sorted([*(Event(at, Kind.PROGRESS) for at in progress), *others], key=lambda e: e.at)
    return judge(events, fault_at=0, busy_from=busy_from, repaired_at=60)


def test_a_cell_that_goes_on_shows_its_longest_pause():
    assert verdict_on([-1, 7, *range(10, 70, 5)]) == Verdict(Outcome.WENT_ON, pause_s=7)


def test_an_idle_cell_pauses_only_once_it_has_work():
    assert verdict_on([-1, *range(32, 70, 2)], busy_from=30) == Verdict(Outcome.WENT_ON, pause_s=2)


@pytest.mark.parametrize(
    ("message_at", "outcome"),
    [(-1, Outcome.SILENT), (5, Outcome.SAID_WHY), (25, Outcome.SAID_WHY), (45, Outcome.SILENT)],
)
def test_a_long_pause_needs_a_message_between_the_fault_and_the_limit(message_at, outcome):
    assert verdict_on([-1, 10, 61], Event(message_at, Kind.MESSAGE, "why")).outcome is outcome


def test_a_message_does_not_excuse_a_cell_that_never_recovers():
    assert verdict_on([-1, 10], Event(15, Kind.MESSAGE, "why")).outcome is Outcome.DEAD


def test_a_command_that_is_done_pauses_no_longer():
    assert verdict_on([-1], Event(4, Kind.DONE)) == Verdict(Outcome.WENT_ON, pause_s=4)


def test_an_end_with_an_error_passes_only_where_work_may_stop():
    verdict = verdict_on([-1], Event(4, Kind.FAILED, "why"))
    assert verdict == Verdict(Outcome.SAID_WHY, pause_s=4, detail="why")
    assert verdict.passes(must_go_on=False)
    assert not verdict.passes(must_go_on=True)


def test_a_cell_that_did_not_work_before_the_fault_fails():
    verdict = verdict_on(range(1, 70))
    assert verdict.outcome is Outcome.NOT_STARTED
    assert not verdict.passes(must_go_on=False)


def test_the_table_shows_the_worse_of_busy_and_idle():
    assert str(worst([Verdict(Outcome.WENT_ON, 2), Verdict(Outcome.WENT_ON, 9)])) == "9"
    assert str(worst([Verdict(Outcome.WENT_ON, 19), Verdict(Outcome.SAID_WHY, 4)])) == "reported"


def test_an_end_with_an_error_before_the_fault_fails():
    assert verdict_on([-2], Event(-1, Kind.FAILED, "why")).outcome is Outcome.NOT_STARTED


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("KeyError: 'n3'", Outcome.CRASHED),
        ("AssertionError", Outcome.CRASHED),
        ("WARNING: retrying after ZeroDivisionError('division by zero')", Outcome.CRASHED),
        ("ConnectionResetError: by peer", Outcome.WENT_ON),
        ("RuntimeError: injected into Relay.run", Outcome.WENT_ON),
    ],
)
def test_a_logged_programming_error_fails_a_cell_that_goes_on(line, outcome):
    assert verdict_on(range(-1, 70), Event(4, Kind.MESSAGE, line)).outcome is outcome


@pytest.fixture
def cells():
    from tests.stalls import cells

    return cells


def outcome_of_row_that_raises(error, cells, folder):
    def work(_):
        raise error

    site = SimpleNamespace(url=str, logs=folder, folder=folder)
    cell = cells.Cell(cells.Row("row", work), site, is_idle=False)
    cell.run()
    observer = cells.Observer([cell.log])
    observer.read()
    return verdict_on([-1], *(event._replace(at=4) for event in observer.events)).outcome


@pytest.mark.long
@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (kvstore.Unavailable("n3 is dead"), Outcome.SAID_WHY),
        (ExceptionGroup("tasks", [kvstore.Unavailable("n3 is dead")]), Outcome.SAID_WHY),
        (KeyError("n3"), Outcome.CRASHED),
        (ExceptionGroup("tasks", [StopIteration()]), Outcome.CRASHED),
    ],
)
def test_only_a_documented_error_explains_the_end_of_a_row(error, outcome, cells, tmp_path):
    assert outcome_of_row_that_raises(error, cells, tmp_path) is outcome


@pytest.mark.long
@pytest.mark.parametrize(
    ("status", "output", "outcome"),
    [
        (3, "kvstore: n3 does not respond", Outcome.SAID_WHY),
        (4, "Traceback (most recent call last):\nmsgspec.DecodeError: truncated", Outcome.CRASHED),
        (2, "Usage: kvstore dump [OPTIONS]\nError: No such option: --prefix", Outcome.CRASHED),
        (-11, "", Outcome.CRASHED),
    ],
)
def test_a_command_that_crashes_explains_nothing(status, output, outcome, cells, tmp_path):
    error = cells.error_of_command(status, output)
    assert outcome_of_row_that_raises(error, cells, tmp_path) is outcome
