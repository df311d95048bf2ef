"""Bugs to plant in the writes that a get waits for (rule 6).

The simulation has one thread, so it can find only some of them. The scenarios of
`tests.cluster.test_committed_reads` find all.
"""

from kvstore.cluster.replication import reads
from tests.simulation.planted.registry import Search, plant


@plant(Search.GENERAL)
def get_ignores_its_put(patch):
    """R6: every record counts as one of an earlier ballot."""
    patch.setattr(reads, "sequence_in", lambda record, ballot: 0)


@plant(Search.GENERAL)
def get_ignores_deletes(patch):
    """R6: an absent key waits for nothing."""
    shown = reads._write_shown
    patch.setattr(reads, "_write_shown", lambda record, role: shown(record, role) if record else 0)


@plant(Search.GENERAL)
def batched_gets_do_not_wait(patch):
    """R6: only gets that are read one by one wait for their writes."""
    patch.setattr(reads, "_writes_above", lambda records, held: [])


@plant(search=None)
def lock_ignored(patch):
    """R23: gets look only at the locks that were released."""
    patch.setattr(reads, "is_any_locked", lambda locks, slots, keys: False)


@plant(search=None)
def released_lock_ignored(patch):
    """R6: a get on another thread looks only at the locks that still exist."""
    patch.setattr(reads, "_UNLOCKED_AT", lambda primary: 0)


@plant(search=None)
def commit_during_read_counts(patch):
    """R6: gets on another thread accept what is committed at the end of the read."""
    writes_above = reads._writes_above

    def bad(records, held):
        now = [(slot, primary, config, primary.committed) for slot, primary, config, _ in held]
        return writes_above(records, now)

    patch.setattr(reads, "_writes_above", bad)
