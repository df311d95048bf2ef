"""From an `Idempotency-Key` to an operation id, so that a repeated request writes only once.

A write is known to the cluster by its operation id (rule 5). The hash of the header, together with
the content of the request, *is* the id. So a repeated request has the same id at whatever node it
arrives. Any request with the header may be a retry, so the node always looks up its id. Duplicates
are detected as long as the first write is still in the slot's key log.

An "outcome unknown" answer names the id of its write. That text is a valid `Idempotency-Key` too
(`kvstore.client.operation_id`), so a client that had sent no key can still retry the write safely
and learn its outcome. Such an id belongs to that one write, which may have happened. Nothing else
may use this id or the numbers after it, and a refusal leaves the outcome unknown.
"""

import re
from contextlib import suppress
from hashlib import blake2b
from typing import Final

from kvstore.client.operation_id import OperationId, OwnId, operation_id_from_text
from kvstore.errors import BadRequest
from kvstore.http.problems import ProblemError

IDEMPOTENCY_KEY_CHARACTERS_MAX: Final = 255

_KEY_TEXT: Final = re.compile(r"[\x21-\x7e]+")


def operation_id_of(key: str, content: bytes) -> OwnId:
    """Derive a write's operation id, by which retries are detected, from its `Idempotency-Key`.

    If the header is itself an operation id, from an "outcome unknown" response, that id is used.

    Args:
        key: The value of the `Idempotency-Key` header.
        content: The request's method, store key and value. It is hashed together with the header,
            so a different request with the same header gets a different id.

    Raises:
        ProblemError: the header is empty, too long or not printable ASCII.
    """
    if len(key) > IDEMPOTENCY_KEY_CHARACTERS_MAX or not _KEY_TEXT.fullmatch(key):
        raise ProblemError(
            "bad-header",
            f"Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_CHARACTERS_MAX} visible ASCII "
            "characters; a UUID is a good one.",
        )
    with suppress(BadRequest):
        return OwnId(operation_id_from_text(key), settles=True)
    return OwnId(_hashed(key, content), settles=False)


def next_id(own: OwnId) -> OwnId:
    """Derive the operation id of a request's next write from the id of its previous write.

    The result is deterministic, so a retry of the request uses the same ids.
    """
    # Hash the id instead of incrementing it: the next number may belong to another client's write.
    return OwnId(_hashed(own.id.to_text(), b""), own.settles)


def _hashed(key: str, content: bytes) -> OperationId:
    digest = blake2b(content, key=blake2b(key.encode()).digest(), digest_size=14).digest()
    client = int.from_bytes(digest[:8], "big") >> 1
    number = int.from_bytes(digest[8:], "big")
    return OperationId(client, number, seen=b"")
