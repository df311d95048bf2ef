"""Job numbers, which give the order of a queue.

A number is drawn by advancing the queue's counter, which is a synced write. It is not part of the
job's transaction, because the transactions of all producers would then conflict. If the transaction
fails, the number stays unused, which is harmless.

A number is never drawn before the call that puts its job. So a job comes after every job that was
committed by then, which numbers that were reserved in advance could not ensure. A transaction draws
the number of its first job in that call, and those of all later jobs together, before it commits.
"""

import random
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import accumulate
from typing import Final

from kvstore.client.lowlevel import Attempt, Flow, refuse
from kvstore.cluster.operations import Incr, Number
from kvstore.cluster.placement.slots import slots_of
from kvstore.common.recipe_keys import DIGITS, JOB, LAST, TAKEN
from kvstore.errors import OutcomeUnknown, Unavailable
from kvstore.values.codec import check_key

_STEP_MAX: Final = 2**24
"""Largest step between two job numbers. The 64-bit counter lasts for about 10**12 jobs."""


def random_step() -> int:
    """Return the distance from one job number to the next.

    A delete or a restore can set the counter back. With a fixed step it would then repeat the
    numbers of waiting jobs, and new jobs would overwrite them.
    """
    return random.SystemRandom().randint(1, _STEP_MAX)


def padded(number: int) -> str:
    """Return a job number as it stands in keys."""
    return f"{number:0{DIGITS}}"


@contextmanager
def drawing_in_transaction(prefix: str) -> Iterator[None]:
    """Replace `OutcomeUnknown`, which the caller would take for the outcome of the commit."""
    try:
        yield
    except OutcomeUnknown as error:
        raise Unavailable(
            f"the queue {prefix!r} could not assign a job number in time; nothing was written;"
            " try again"
        ) from error


class LaterJobs:
    """The jobs of a transaction after its first one, in all queues.

    Their writes are buffered like any others, with a placeholder for the number in their keys.
    """

    def __init__(self) -> None:
        self._placeholders: defaultdict[str, list[str]] = defaultdict(list)
        """By the prefix of the queue."""

    def add(self, prefix: str) -> str:
        """Return the placeholder for another job of a queue. It sorts after all numbers."""
        placeholders = self._placeholders[prefix]
        placeholders.append(f"new{len(placeholders):0{DIGITS - 3}}")
        return placeholders[-1]

    def prepare(self, attempt: Attempt) -> Flow[None]:
        """Advance each queue's counter once, and replace the placeholders by numbers."""
        if not self._placeholders:
            return
        steps = {
            prefix: [random_step() for _ in placeholders]
            for prefix, placeholders in self._placeholders.items()
        }
        ops = [Incr(check_key(f"{prefix}{LAST}"), sum(steps[prefix])) for prefix in steps]
        core = attempt.core
        yield from core.ready(attempt.deadline)
        slots = slots_of([op.key for op in ops], core.table.slot_count)
        outcomes = yield from core.execute([*ops], [*slots], attempt.deadline)
        new_keys = {}
        for prefix, op, outcome in zip(steps, ops, outcomes, strict=True):
            if type(outcome) is not Number:
                with drawing_in_transaction(prefix):
                    refuse(outcome, f"incr of {op.key.decode()!r}")
            attempt.after_write(op, outcome)
            offsets = accumulate(steps[prefix])
            for placeholder, offset in zip(self._placeholders[prefix], offsets, strict=True):
                number = padded(outcome.value - op.by + offset)
                for start in f"{prefix}{JOB}:", f"{prefix}{TAKEN}:":
                    new_keys[(start + placeholder).encode()] = (start + number).encode()
        attempt.rename(new_keys)
