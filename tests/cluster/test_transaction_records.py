"""The bytes of batches, intents and decisions."""

import pytest

from kvstore.cluster.ballot import Ballot
from kvstore.cluster.records import RecordError, encode_record, pack_version
from kvstore.cluster.replication.steps import CoordinationId
from kvstore.cluster.replication.transaction_records import (
    Decision,
    Intent,
    decode_decision,
    decode_intent,
    encode_decision,
    encode_intent,
    finished_changes,
    is_committed_by,
)

ID = CoordinationId(0, Ballot(1, 1), 5)
OLD, NEW = pack_version(Ballot(1, 2), 3), pack_version(Ballot(2, 3), 9)
INTENT = Intent(ID, [b"c"], [(b"a", encode_record(OLD, b"\x01", "a/b", 77)), (b"b", None)])


def test_finished_records_differ_only_in_their_version():
    changes = finished_changes(decode_intent(encode_intent(OLD, INTENT)), NEW)
    assert changes == [(b"a", encode_record(NEW, b"\x01", "a/b", 77)), (b"b", None)]


def test_a_decision_commits_only_the_intent_that_it_names():
    decision = decode_decision(encode_decision(NEW, Decision(ID, [(1, OLD)])))
    assert is_committed_by(decision, INTENT, 1, OLD)
    assert not is_committed_by(decision, INTENT, 1, NEW)
    assert not is_committed_by(decision, INTENT, 2, OLD)


@pytest.mark.parametrize("record", [encode_intent(OLD, INTENT)[:-1], encode_record(OLD, b"\x01")])
def test_an_unreadable_intent_is_an_error(record):
    with pytest.raises(RecordError):
        decode_intent(record)
