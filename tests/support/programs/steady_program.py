"""A user's program that works all the time, and checks that nothing fails or is lost.

It runs with the client of any release, on the cluster that `KVSTORE_URL` names. For each line on
its stdin, it answers with a line after one more whole round. At the end of stdin it reads all that
it has written. Usage: ``python steady_program.py PREFIX``.
"""

import os
import select
import sys

import kvstore

KEYS = 100
LARGE_BYTES = 1_200_000
REST_S = 0.05


def small_values(prefix, number):
    return {f"{prefix}{number % 10}:{key}": [number, "x" * 100] for key in range(KEYS)}


def large_value(number):
    return number.to_bytes(4, "big") * (LARGE_BYTES // 4)


def one_round(db, watch, prefix, number):
    assert db.incr(f"{prefix}count") == number
    values = small_values(prefix, number)
    db.put_many(values)
    assert db.get_many(list(values)) == values
    if number % 10 == 1:
        db.put(f"{prefix}large", large_value(number))
    assert db.get(f"{prefix}large") == large_value(number - (number - 1) % 10)
    while (event := watch.poll(100)).type != "put" or event.value < number:
        pass
    assert event.value == number


def main(prefix):
    with kvstore.connect(timeout=60) as db:
        watch = db.watch(f"{prefix}count")
        number = 0
        while True:
            is_asked = select.select([sys.stdin], [], [], REST_S)[0]
            if is_asked and not sys.stdin.readline():
                break
            number += 1
            one_round(db, watch, prefix, number)
            if is_asked:
                os.write(1, b"done\n")
        watch.close()
        for earlier in range(max(1, number - 9), number + 1):
            values = small_values(prefix, earlier)
            assert db.get_many(list(values)) == values


if __name__ == "__main__":
    main(sys.argv[1])
