"""The id of a write, which stays the same over all its attempts (rule 5 of `protocol.md`).

`OutcomeUnknown.operation_id` carries it, so that a caller can resolve the write's outcome later,
even from another process. It consists of the client's id, the number of the operation, and
``seen``: the committed position that was known before the first attempt, which every attempt must
repeat.

The puts of a `put_many` that were sent as one operation share one id, but callers retry each key
separately. If the first key were simply put again under this id, the key log would treat the other
keys as written too. So a shared id ends with `OF_MANY`. `kvstore.client.flows.put` then first asks
for the outcome of the whole group, and no other operation accepts such an id.
"""

import re
from typing import Final, NamedTuple

from kvstore.cluster.records import BALLOT_BYTES, VERSION_BYTES
from kvstore.errors import BadRequest

OF_MANY: Final = "-many"
"""Suffix of an operation id that several keys of a `put_many` share."""

NUMBER_BITS: Final = 61
"""Random bits in the number of a call's first operation. Its other operations count from there."""

NUMBER_MAX: Final = 2**62
"""Highest operation number that is accepted in an id. No client counts that far, and it leaves room
for the following numbers to fit into 63 bits."""

_SEQUENCES_END: Final = b"\x80"
"""Exclusive upper bound for the sequence bytes of a log position. A node closes the connection if
it receives a larger sequence."""

_TEXT: Final = re.compile(
    rf"([0-9a-f]{{1,16}})-([0-9a-f]{{1,16}})-((?:[0-9a-f]{{{2 * VERSION_BYTES}}})?)"
)


class OperationId(NamedTuple):
    """The id that makes a write idempotent: nodes use it to recognise a retry.

    Attributes:
        client: The id of the client.
        number: The number of the operation within that client.
        seen: The newest committed log position of the slot that the client knew before the first
            attempt: 20 bytes, or empty if it knew none.
    """

    client: int
    number: int
    seen: bytes

    def to_text(self) -> str:
        """Return the id as the string that users see, such as in `OutcomeUnknown` errors."""
        return f"{self.client:x}-{self.number:x}-{self.seen.hex()}"


class OwnId(NamedTuple):
    """An operation id (idempotency key) that the caller supplies for its request.

    Attributes:
        id: The id of the request's first write. Further writes are numbered consecutively
            (`kvstore.client.runs`).
        settles: Where the id comes from. True: from the "outcome unknown" error of an earlier
            write, which this request repeats to learn (settle) its outcome. That write may have
            been applied, so a failure such as an overload is reported as "outcome unknown" again.
            False: the caller made the id up, as with an HTTP ``Idempotency-Key``.
    """

    id: OperationId
    settles: bool = True


def operation_id_from_text(text: str) -> OperationId:
    """Parse an operation id from its text form.

    Raises:
        BadRequest: the text is not the id of one operation.
    """
    parts = _TEXT.fullmatch(text) if isinstance(text, str) else None
    if parts is not None:
        client, number, seen = parts.groups()
        found = OperationId(int(client, 16), int(number, 16), bytes.fromhex(seen))
        if found.number <= NUMBER_MAX and found.seen[BALLOT_BYTES:] < _SEQUENCES_END:
            return found
    raise BadRequest(
        f"{text!r:.120} is not the id of one operation: pass the operation_id of its own "
        "OutcomeUnknown"
    )
