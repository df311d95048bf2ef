"""Runs contended transactions across slots. No call may fail.

Several of these programs use the same keys. Like `steady_program`, each answers a line on stdin
when it has finished another round, and ends with stdin. The argument is a name for its own keys.
"""

import select
import sys
import time
from itertools import count

import kvstore

ACCOUNTS = [f"account:{number}" for number in range(4)]
WIDE = [f"wide:{number}" for number in range(60)]
ROUND_S = 0.5


def transfer(db, name, number):
    """Move money, and insert a receipt. An empty account is an absent key."""

    def function(tx):
        balances = {key: tx.get(key, 0) for key in ACCOUNTS}
        assert sum(balances.values()) == 0, balances
        assert tx.get(f"receipt:{name}{number}") is None
        assert tx.get(f"transfers:{name}", 0) == number
        for at, amount in ((number, -1), (number + 1, 1)):
            key = ACCOUNTS[at % len(ACCOUNTS)]
            balance = balances[key] + amount
            tx.put(key, balance) if balance else tx.delete(key)
        tx.put(f"receipt:{name}{number}", True)
        tx.put(f"transfers:{name}", number + 1)

    db.transact(function)


def check_wide(tx):
    values = list(tx.get_many(WIDE).values())
    assert values == [values[0]] * len(WIDE), values


def main(name):
    with kvstore.connect(timeout=60) as db:
        for number in count():
            # All programs begin a round at the same time, so that their batches meet.
            is_asked = select.select([sys.stdin], [], [], -time.time() % ROUND_S)[0]
            if is_asked and not sys.stdin.readline():
                assert db.count(f"receipt:{name}") == number
                return
            db.batch(dict.fromkeys(WIDE, f"{name}{number}"))
            transfer(db, name, number)
            db.transact(check_wide)
            if is_asked:
                sys.stdout.write("\n")
                sys.stdout.flush()


if __name__ == "__main__":
    main(sys.argv[1])
