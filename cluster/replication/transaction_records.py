"""Intents and decisions: the durable state of transactions across slots (rules 22 and 25).

Both are hidden records of their slot, so they are replicated, transferred and compared like all
other records. The value is MessagePack in an ordinary record without a time to live.

A key ends with the lowest number that is free in the slot, and not with the coordination's id.
With a new key for each transaction, the tombstones of the storage engine would slow down the scan
with which a new primary loads these records.
"""

from collections.abc import Container
from itertools import count
from typing import Final

import msgspec

from kvstore.cluster.large_values import HIDDEN
from kvstore.cluster.records import RecordError, decode_record, encode_record, with_version
from kvstore.cluster.replication.changes import Change
from kvstore.cluster.replication.steps import CoordinationId

TRANSACTION_RECORDS: Final = HIDDEN + b"t"
INTENTS: Final = TRANSACTION_RECORDS + b"i"
DECISIONS: Final = TRANSACTION_RECORDS + b"d"


class Intent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A transaction's pending writes in one slot, to be applied if the transaction commits.

    An intent is stored as a record, and the version of that record is the intent's version.
    """

    id: CoordinationId
    checked: list[bytes]
    """The keys that the transaction checks in this slot, but does not change."""
    changes: list[tuple[bytes, bytes | None]]


class Decision(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The coordinator's commit record: the durable decision that a transaction commits."""

    id: CoordinationId
    versions: list[tuple[int, bytes]]
    """Each participant, and the version of its intent."""


_encode = msgspec.msgpack.Encoder().encode
_INTENT_DECODER = msgspec.msgpack.Decoder(Intent)
_DECISION_DECODER = msgspec.msgpack.Decoder(Decision)


def is_transaction_key(key: bytes) -> bool:
    """Return whether the key holds a transaction's pending writes (intent) or commit decision."""
    return key.startswith(TRANSACTION_RECORDS)


def free_key(kind: bytes, used: Container[bytes]) -> bytes:
    """Return an unused key under which a slot can store a new transaction record.

    The key is ``kind`` plus the lowest number that gives a key not in ``used``. ``kind`` is
    `INTENTS` for a transaction's pending writes, or `DECISIONS` for a commit decision.
    """
    keys = (kind + number.to_bytes(4, "big") for number in count())
    return next(key for key in keys if key not in used)


def encode_intent(version: bytes, intent: Intent) -> bytes:
    """Encode a prepared transaction's pending writes as a record for the store."""
    return encode_record(version, _encode(intent))


def encode_decision(version: bytes, decision: Decision) -> bytes:
    """Encode a transaction's commit decision as a record for the store."""
    return encode_record(version, _encode(decision))


def decode_intent(record: bytes) -> Intent:
    """Decode a prepared transaction's pending writes from their stored record.

    Raises:
        RecordError: the record is damaged, or holds something else.
    """
    return _decode(record, _INTENT_DECODER)


def decode_decision(record: bytes) -> Decision:
    """Decode a transaction's commit decision from its stored record.

    Raises:
        RecordError: the record is damaged, or holds something else.
    """
    return _decode(record, _DECISION_DECODER)


def _decode[Value: (Intent, Decision)](
    record: bytes, decoder: msgspec.msgpack.Decoder[Value]
) -> Value:
    try:
        return decoder.decode(decode_record(record).value)
    except msgspec.DecodeError as error:
        raise RecordError(f"the record of a transaction cannot be decoded: {error}") from error


def finished_changes(intent: Intent, version: bytes) -> list[Change]:
    """Return the changes to apply when a prepared transaction commits (rule 26 of `protocol.md`).

    These are its pending writes (``intent``), with ``version`` set as each record's version.
    """
    return [
        (key, None if record is None else with_version(record, version))
        for key, record in intent.changes
    ]


def is_committed_by(decision: Decision, intent: Intent, slot: int, version: bytes) -> bool:
    """Return whether a two-phase commit's ``decision`` commits the pending writes ``intent``.

    The decision must belong to the same transaction. It must also list ``slot``, which holds the
    pending writes, with the ``version`` at which the slot stored them.
    """
    return decision.id == intent.id and (slot, version) in decision.versions
