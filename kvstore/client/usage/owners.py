"""Finds the *owner* of an internal record: the key under which the user knows its bytes.

The parts of a large value (`cluster.large_values`) and the pages of a Redis collection
(`common.redis_keys`) have only an id in their keys. For each id, an *owner record* names the
key. For a large value, that is its upload record.
"""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from msgspec import DecodeError, msgpack

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Flow
from kvstore.cluster.large_values import PARTS, UPLOADS, upload_key, upload_of
from kvstore.cluster.operations import Found, Get
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import RecordError, decode_record
from kvstore.common.redis_keys import HEAD, ID_BYTES, OWNER, PAGE_KEY, REDIS


def owner_record_of(key: bytes) -> bytes | None:
    """Return the key of the record that names the owner of ``key``; None for an ordinary key."""
    if page := PAGE_KEY.fullmatch(key):
        return page[1] + OWNER + page[2]
    if key.startswith(PARTS):
        with suppress(ValueError):  # a sample also has the keys of malformed requests
            return upload_key(upload_of(key))
    return key if key.startswith(UPLOADS) else None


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
                owners[key] = key[: key.index(b"}") + 1] + HEAD + name
            case _:
                pass
    return owners


def is_head_of(head: Outcome, owner_record: bytes) -> bool:
    """Return whether a Redis key still has this collection. Pages outlive a deleted collection."""
    match _value_of(head):
        case [str(), bytes(collection), *_]:
            return collection == owner_record[-ID_BYTES:]
        case _:
            return False


def _value_of(outcome: Outcome) -> Any:
    if type(outcome) is Found:
        with suppress(RecordError, DecodeError):
            return msgpack.decode(decode_record(outcome.record).value)
    return None
