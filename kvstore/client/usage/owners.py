"""Finds the *owner* of an internal record: the key under which the user knows its bytes.

The parts of a large value (`cluster.large_values`) and the pages of a Redis collection
(`redis.storage.records`) have only an id in their keys. For each id, an *owner record* names the
key. For a large value, that is its upload record.
"""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from msgspec import DecodeError, msgpack

from kvstore.cluster.large_values import PARTS, UPLOADS, upload_key, upload_of
from kvstore.cluster.operations import Found, Get
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import RecordError, decode_record

if TYPE_CHECKING:
    from collections.abc import Iterable

    from kvstore.client.core import ClientCore, Outcome
    from kvstore.client.exchange import Flow

REDIS: Final = b"{redis:"

_REDIS_ID_BYTES: Final = 8
_REDIS_TAG: Final = rb"(\{redis:[0-9a-f:]+\})"
_match_redis_head: Final = re.compile(_REDIS_TAG + b"k").match
_match_redis_page: Final = re.compile(_REDIS_TAG + b"p(.{8}).{6}", re.DOTALL).fullmatch


def owner_record_of(key: bytes) -> bytes | None:
    """Return the key of the record that names the owner of ``key``; None for an ordinary key."""
    if page := _match_redis_page(key):
        return page[1] + b"o" + page[2]
    if key.startswith(PARTS):
        with suppress(ValueError):  # a sample also has the keys of malformed requests
            return upload_key(upload_of(key))
    return key if key.startswith(UPLOADS) else None


def redis_pages_beside(prefix: bytes) -> bytes | None:
    """If ``prefix`` selects only the heads of Redis keys, return the prefix of their pages."""
    head = _match_redis_head(prefix)
    return head[1] + b"p" if head else None


def is_within_redis_pages(prefix: bytes) -> bool:
    """Return whether ``prefix`` selects only pages of Redis collections, without their heads."""
    return re.match(_REDIS_TAG + b"p", prefix) is not None


def read_records(
    core: ClientCore, deadline: float, keys: Iterable[bytes]
) -> Flow[dict[bytes, Outcome]]:
    """Read keys, which may be hidden ones, and return the outcome of each."""
    unique = sorted(set(keys))
    if not unique:
        return {}
    yield from core.ready(deadline)
    slots = [slot_of(key, core.table.slot_count) for key in unique]
    outcomes = yield from core.execute([Get(key) for key in unique], slots, deadline)
    return dict(zip(unique, outcomes, strict=True))


def owners_in(owner_records: dict[bytes, Outcome]) -> dict[bytes, bytes]:
    """Return the owner for each of the owner records that could be read."""
    owners = {}
    for key, outcome in owner_records.items():
        match _value_of(outcome):
            case [bytes(owner), *_] if key.startswith(UPLOADS):
                owners[key] = owner
            case bytes(name) if key.startswith(REDIS):
                owners[key] = key[: key.index(b"}") + 1] + b"k" + name
            case _:
                pass
    return owners


def is_head_of(head: Outcome, owner_record: bytes) -> bool:
    """Return whether a Redis key still has this collection. Pages outlive a deleted collection."""
    match _value_of(head):
        case [str(), bytes(collection), *_]:
            return collection == owner_record[-_REDIS_ID_BYTES:]
        case _:
            return False


def _value_of(outcome: Outcome) -> Any:
    if type(outcome) is Found:
        with suppress(RecordError, DecodeError):
            return msgpack.decode(decode_record(outcome.record).value)
    return None
