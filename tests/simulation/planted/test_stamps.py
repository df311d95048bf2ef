"""Each bug of `stamps` makes a test fail that passes without it."""

import pytest

from tests.cluster import test_rules_stamps as rules
from tests.simulation.planted import stamps
from tests.simulation.planted.registry import all_bugs
from tests.simulation.scenarios.transactions import test_stamps as scenarios

PLANTS = {
    name: bug.apply for name, bug in all_bugs().items() if bug.apply.__module__ == stamps.__name__
}


def cluster():
    return rules.Slots(rules.ONE_PRIMARY)


def forgotten_group(patch):
    scenarios.test_positions_decide_if_a_stamp_is_forgotten(
        scenarios.with_known_stamps(patch), "group", "commit", "coin:", runs=2, total=1
    )


def scenario(test):
    return lambda patch: test(scenarios.with_known_stamps(patch), patch)


def transaction(_):
    rules.test_a_transaction_is_a_change_while_it_locks_and_after_it_has_finished(cluster())


NOTICED_BY = {
    "journal_misses_finish": transaction,
    "stamp_ignores_locks": transaction,
    "trimmed_journal_is_complete": rules.test_a_trimmed_journal_does_not_know_the_stamp,
    "unknown_stamp_is_unchanged": forgotten_group,
    "stamp_covers_only_its_first_slot": forgotten_group,
    "group_takes_earlier_stamps": lambda patch: (
        rules.test_a_later_group_with_the_same_number_does_not_know_the_stamp(cluster(), patch)
    ),
    "stamp_not_confirmed": lambda _: rules.test_the_answer_waits_for_a_quorum(cluster()),
    "stamp_ignores_expiry": lambda patch: (
        scenarios.test_a_key_that_expires_in_any_slot_of_a_group_is_a_change(
            scenarios.with_known_stamps(patch)
        )
    ),
    "first_scan_ignores_journal": scenario(scenarios.test_a_coin_that_evades_the_scan_is_found),
    "one_unchanged_answer_suffices": scenario(scenarios.test_a_coin_that_evades_the_scan_is_found),
    "first_scan_gives_floors": scenario(
        scenarios.test_a_get_after_an_unvalidated_scan_shows_no_later_write
    ),
    "stamps_outlive_connections": scenario(
        scenarios.test_a_first_scan_is_validated_after_a_new_connection
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_fails_the_test_of_its_rule(name, monkeypatch):
    PLANTS[name](monkeypatch)
    with pytest.raises(AssertionError):
        NOTICED_BY[name](monkeypatch)
