"""When a node may list the changes since a mark (rule 35): one case for each condition."""

import inspect
from types import ModuleType
from typing import NamedTuple

import pytest

from kvstore.cluster.ballot import ERA_ROUNDS, Ballot
from kvstore.cluster.records import pack_version
from kvstore.cluster.replication.key_log import LogEntry, encode_entry
from kvstore.node import snapshot_changes
from kvstore.node.snapshot_changes import BACKUPS_MAX, MARK_TTL_S, Marks
from kvstore.storage.engine import Table
from kvstore.storage.keyspace import log_key, log_prefix
from kvstore.storage.memory import MemoryEngine
from kvstore.wire.protocol import ListChanges, LogRange, MarkSnapshot

PREFIXES = {0: log_prefix(0, 1)}


class Copy(NamedTuple):
    """A node's copy of a slot, whose marked snapshot was at sequence 2 of round 5."""

    rounds: dict[int, int]
    """The key log: the ballot round of each sequence."""
    mark: str = "old"
    generation: int = 1


def listed(copy, module=snapshot_changes):
    prefix = log_prefix(0, copy.generation)
    engine = MemoryEngine()
    batch = engine.batch()
    for sequence, round_ in copy.rounds.items():
        entry = LogEntry(round_, 1, client=1, number=sequence, keys=[b"k%d" % sequence])
        batch.put(Table.LOG, log_key(prefix, sequence), encode_entry(entry))
    batch.put(Table.LOG, log_key(log_prefix(1, 1), 1), encode_entry(entry))  # the next slot
    engine.write(batch)
    marks = module.Marks()
    marks.add(MarkSnapshot(1, backup=1, mark=copy.mark, previous=""), PREFIXES, now=0)
    position = pack_version(Ballot(round_, 1), sequence)
    logs = module.KeptLogs(engine.cursor(Table.LOG), {0: prefix}, {0: position})
    request = ListChanges(2, "old", [LogRange(0, pack_version(Ballot(5, 1), 2), above=2)])
    return logs.list_changes(request, marks).slots[0]


@pytest.mark.parametrize("rounds", [{2: 5, 3: 5}, {3: 5}, {2: 5, 3: 6}, {2: 4, 3: 6}], ids=str)
def test_r35_a_log_that_continues_the_snapshot_is_proof(rounds):
    assert listed(Copy(rounds)).exists == {b"k3": True}


WITHOUT_PROOF = {  # the copy, the code that refuses it, and a bug in place of that code
    "unknown mark": (
        Copy({3: 5}, mark="other"),
        "marks.prefixes_at(request.since)",
        "self.prefixes",
    ),
    "new generation": (
        Copy({3: 5}, generation=2),
        "marked[slot] == self.prefixes.get(slot)",
        "True",
    ),
    "new era": (Copy({2: 5, 3: ERA_ROUNDS}), "era_of(new) != era_of(old)", "False"),
    "lower ballot": (Copy({2: 4, 3: 4}), "new_ballot < old_ballot", "False"),
    "lower sequence": (Copy({1: 5}), "new_sequence < old_sequence", "False"),
    "trimmed log": (Copy({4: 5}), "row[0] != log_key(self.prefixes[slot], sequence)", "False"),
    "replaced write": (Copy({2: 6, 3: 6}), "<= old_ballot", "<= new_ballot"),
    "write that may be replaced": (
        Copy({3: 6}),
        "raw is None:\n            return False",
        "raw is None:\n            return True",
    ),
}


@pytest.mark.parametrize("case", WITHOUT_PROOF)
def test_r35_there_is_no_proof_after(case):
    copy, _, _ = WITHOUT_PROOF[case]
    assert listed(copy) is None


@pytest.mark.parametrize("case", WITHOUT_PROOF)
def test_each_case_notices_its_planted_bug(case):
    copy, code, bug = WITHOUT_PROOF[case]
    planted = ModuleType("planted")
    exec(inspect.getsource(snapshot_changes).replace(code, bug), vars(planted))
    assert listed(copy, planted) is not None


def test_failed_rounds_displace_neither_the_previous_mark_nor_another_backup():
    marks = Marks()
    marks.add(MarkSnapshot(1, backup=1, mark="slow", previous=""), PREFIXES, now=0)
    for number in range(100):
        marks.add(MarkSnapshot(1, backup=2, mark=str(number), previous="0"), PREFIXES, now=0)
    assert marks.prefixes_at("slow")
    assert [number for number in range(100) if marks.prefixes_at(str(number))] == [0, 99]


def test_marks_are_limited_in_number_and_age():
    marks = Marks()
    for backup in range(BACKUPS_MAX + 1):
        marks.add(MarkSnapshot(1, backup, str(backup), previous=""), PREFIXES, now=backup)
    assert not marks.prefixes_at("0")
    assert marks.prefixes_at("1")
    marks.expire(MARK_TTL_S + 1.5)
    assert not marks.prefixes_at("1")
    assert marks.prefixes_at("2")
