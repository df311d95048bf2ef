"""Each bug of `read_slots` makes a test fail that passes without it."""

import pytest

from tests.cluster import test_rules_validation as rules
from tests.simulation.planted import read_slots
from tests.simulation.planted.registry import all_bugs
from tests.simulation.scenarios.transactions import test_read_slots as scenarios

PLANTS = {
    name: bug.apply
    for name, bug in all_bugs().items()
    if bug.apply.__module__ == read_slots.__name__
}

NOTICED_BY = {
    "version_check_ignores_locks": lambda patch: scenarios.test_write_skew_is_impossible(
        scenarios.TwoClients(patch), patch
    ),
    "version_check_ignores_expiry": lambda patch: (
        scenarios.test_a_key_that_has_expired_since_the_read_is_a_change(
            scenarios.TwoClients(patch)
        )
    ),
    "version_check_not_confirmed": lambda _: (
        rules.test_r51_a_primary_that_no_quorum_confirms_validates_no_version(rules.Slots())
    ),
    "absent_keys_checked_at_different_moments": lambda patch: (
        scenarios.test_a_coin_that_evades_the_validation_of_absent_keys_is_found(
            scenarios.TwoClients(patch), patch
        )
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", PLANTS)
def test_a_planted_bug_fails_the_test_of_its_rule(name, monkeypatch):
    PLANTS[name](monkeypatch)
    with pytest.raises(AssertionError):
        NOTICED_BY[name](monkeypatch)
