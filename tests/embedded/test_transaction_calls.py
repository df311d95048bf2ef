"""How many Python calls an embedded transaction takes on the caller's thread.

The store's thread is left out, because its timers make the count depend on the time.
"""

import pytest

import kvstore
from tests.client.test_calls_per_request import REPEATS, Profile
from tests.support.waiting import WAIT_S

ACCOUNTS = [f"account:{number}" for number in range(5 * REPEATS)]


def five_gets(tx, accounts):
    for _ in range(5):
        tx.get(next(accounts))


def transfer(tx, accounts):
    source, target = next(accounts), next(accounts)
    left, right = tx.get(source), tx.get(target)
    tx.put(source, left - 1)
    tx.put(target, right + 1)


@pytest.mark.parametrize(("function", "calls_max"), [(five_gets, 360), (transfer, 270)])
def test_a_transaction_in_one_slot_makes_few_calls(tmp_path, function, calls_max):
    with kvstore.open(tmp_path, slot_count=1, durability="os", timeout=WAIT_S) as db:
        db.batch(dict.fromkeys(ACCOUNTS, 100))
        profiles = []
        for _ in range(5):  # on a busy machine a request may be repeated
            accounts = iter(ACCOUNTS)
            with Profile() as profile:
                for _ in range(REPEATS):
                    db.transact(lambda tx, accounts=accounts: function(tx, accounts))
            profiles.append(profile)
    least = min(profiles, key=lambda profile: profile.calls)
    assert least.calls <= calls_max, least.most
