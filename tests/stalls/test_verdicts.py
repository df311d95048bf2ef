"""The rules by which `make stalls` judges a cell. The fault lasts from second 0 to second 60."""

import pytest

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
    assert str(worst([Verdict(Outcome.WENT_ON, 19), Verdict(Outcome.SAID_WHY, 4)])) == "says"
