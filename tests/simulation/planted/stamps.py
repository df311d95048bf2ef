"""Bugs to plant in the stamps and in unchanged first scans (rules 47 and 48).

`test_stamps` names the test that notices each one.
"""

from kvstore.client.transactions import read_set
from kvstore.client.transactions.known_positions import StartPositions
from kvstore.client.transactions.read_set import ReadSet
from kvstore.client.transactions.scan_positions import ScanPositions
from kvstore.cluster.replication.groups import Group
from kvstore.cluster.replication.journal import Journal
from kvstore.cluster.replication.reads import Reads
from kvstore.cluster.replication.validation import Validator
from kvstore.cluster.transactions import participant
from tests.simulation.planted.registry import Search, plant
from tests.simulation.planted.transactions import with_value, wrap


@plant(Search.LADDERS)
def journal_misses_finish(patch):
    """R47: the journal lacks the keys that a participant stores for a transaction."""

    @wrap(patch, participant, "propose")
    def _(propose, *arguments, **named):
        with_value(Journal, "add", lambda *_: None, lambda: propose(*arguments, **named))


@plant(Search.LADDERS)
def trimmed_journal_is_complete(patch):
    """R47: a journal that no longer reaches back to a stamp returns the keys that it has."""
    patch.setattr(Journal, "since", lambda self, n: self._kept[1][max(n - self._kept[0], 0) :])


@plant(Search.LADDERS)
def unknown_stamp_is_unchanged(patch):
    """R47: a stamp whose group has ended counts as unchanged."""

    @wrap(patch, Validator, "validate")
    def _(validate, self, validation, served):
        result = validate(self, validation, served)
        if result.has_unknown_stamp and None in served.stamped.values():
            return type(result)(is_unchanged=True, positions=result.positions, unfinished=[])
        return result


@plant(Search.LADDERS)
def group_takes_earlier_stamps(patch):
    """R47: a group accepts the stamps of an earlier group with its number, and other slots."""

    @wrap(patch, Group, "has_issued")
    def _(has_issued, self, *arguments):
        return with_value(self, "begin", 0, has_issued, self, *arguments)


@plant(Search.LADDERS)
def stamp_ignores_locks(patch):
    """R47: the validation of a stamp misses writes that are still in an intent."""

    @wrap(patch, Validator, "_has_changed")
    def _(has_changed, *arguments):
        return with_value(Group, "locks", lambda *_: [], has_changed, *arguments)


@plant(Search.LADDERS)
def stamp_covers_only_its_first_slot(patch):
    """R47: the client replaces an unknown stamp by the position of its first slot alone."""

    @wrap(patch, ScanPositions, "without_stamps")
    def _(without_stamps, self, positions):
        return {
            slot: at for slot, at in without_stamps(self, positions).items() if slot in positions
        }


@plant(Search.LADDERS)
def first_scan_ignores_journal(patch):
    """R48: a merge calls its range unchanged if it only knows the stamp."""

    @wrap(patch, Group, "is_unchanged")
    def _(is_unchanged, *arguments):
        return with_value(Group, "has_any", lambda *_: False, is_unchanged, *arguments)


@plant(Search.LADDERS)
def one_unchanged_answer_suffices(patch):
    """R48: a first scan is not validated if any of its answers says "unchanged"."""

    @wrap(patch, read_set, "read_range")
    def _(read_range, *arguments, **named):
        scanned = yield from read_range(*arguments, **named)
        is_unchanged = any(answer.is_unchanged for answer in scanned.positions._answers)
        return scanned._replace(is_unchanged=is_unchanged)


@plant(Search.LADDERS)
def first_scan_gives_floors(patch):
    """R48: records are compared with the positions of a scan that is later than the snapshot."""

    @wrap(patch, ReadSet, "_floor")
    def _(floor, self, slot):
        return with_value(self, "_scan_floors", self._last_scan, floor, self, slot)


@plant(None)
def stamp_ignores_expiry(patch):
    """R47: the client notes an expiry under the key's slot, for which the node does not look."""
    patch.setattr(ScanPositions, "stamp_slots", lambda _: {})


@plant(None)
def stamp_not_confirmed(patch):
    """R47: the validation of a stamp is answered without asking a quorum."""

    @wrap(patch, Reads, "_join_groups")
    def _(join, self, read, groups, confirmation):
        join(self, read, [] if hasattr(read.result, "unfinished") else groups, confirmation)


@plant(None)
def stamps_outlive_connections(patch):
    """R48: a run trusts its earlier stamps although it had to connect again."""
    patch.setattr(StartPositions, "is_valid", True)
