"""Bugs to plant in the validation of slots that a transaction only reads (rule 51).

`test_read_slots` names the test that notices each one.
"""

from kvstore.cluster.replication import validation
from kvstore.cluster.replication.reads import Reads
from kvstore.cluster.replication.validation import Validator
from kvstore.node import range_validations
from tests.simulation.planted.registry import Search, plant
from tests.simulation.planted.transactions import with_value, wrap


@plant(Search.TRANSACTIONS)
def version_check_ignores_locks(patch):
    """R51: a key counts as unchanged although another transaction is about to write it."""

    @wrap(patch, Validator, "_meets_checks")
    def _(meets_checks, self, *arguments):
        return with_value(self, "_is_locked", lambda *_: False, meets_checks, self, *arguments)


@plant(None)
def version_check_ignores_expiry(patch):
    """R51: a key that has expired still counts as having its version."""
    patch.setattr(validation, "is_expired", lambda *_: False)


@plant(None)
def version_check_not_confirmed(patch):
    """R51: a primary that may have been deposed answers from its own records."""

    @wrap(patch, Reads, "join_validation")
    def _(join_validation, self, condition, *arguments):
        join_validation(self, condition, *arguments)
        if condition.checks and self.next:
            self._answer(self.next.pop())


@plant(None)
def absent_keys_checked_at_different_moments(patch):
    """R51: absent keys are treated like those with a version, without the key logs."""
    patch.setattr(range_validations, "ABSENT", None)
