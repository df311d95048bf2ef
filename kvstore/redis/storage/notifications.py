"""Notifications: the record in a batch that other gateways receive through a watch.

A notification has the batch's published messages, and the keys that now have an item for a blocked
command. It is one record, so it holds 1 MiB. If the messages of a batch are longer, they are all
stored before the batch, in *overflow* records, and the notification refers to those. A gateway with
subscribers reads them before it handles the next notification, which keeps the order of messages.
Overflow records expire, so a failed batch or a dead gateway leaves nothing to clean up.

A watch that resumes, as after the restart of a node, gets only the values that are still stored. So
each notification with messages has a key of its own, and expires. All others overwrite one key,
because a gateway that misses one of those can retry all its blocked commands instead.

The reference is part of the first of the three fields, and the second has the messages that fit.
"""

import secrets
from typing import Any, Final

import msgspec

from kvstore.cluster.limits import VALUE_BYTES_MAX
from kvstore.cluster.operations import Put
from kvstore.common.log import get_logger
from kvstore.common.redis_keys import NOTIFICATION, OVERFLOW, Notification, Overflow, encode
from kvstore.errors import KVError
from kvstore.redis.storage.store import Store, Write
from kvstore.redis.storage.transaction import Transaction

type Messages = list[tuple[bytes, bytes]]

log = get_logger(__name__)

PART_BYTES: Final = 1_048_576
"""The size of an overflow record."""

PARTS_PER_REQUEST: Final = 4

MESSAGES_TTL_MS: Final = 60_000
"""A gateway whose watch is interrupted for longer than this misses messages."""

OVERFLOW_TTL_MS: Final = 600_000
"""A gateway that lags by more than this misses the long messages."""

_MESSAGE_OVERHEAD_BYTES: Final = 16
"""Upper bound for the bytes that MessagePack adds to each message in an encoded list."""

_decode_part = msgspec.msgpack.Decoder(bytes).decode
_decode_messages = msgspec.msgpack.Decoder(list[tuple[bytes, bytes]]).decode


async def prepare(
    store: Store, tag: bytes, gateway: bytes, tx: Transaction, *, is_main: bool
) -> list[Write]:
    """Return the write that notifies other Redis gateways of ``tx``, or [] if none is needed.

    The notification holds the messages that ``tx`` published, the keys that have new items for
    blocked commands such as BRPOP, and the deleted streams. If the messages do not fit into the
    notification, this function first stores them in separate overflow records.

    Args:
        store: Access to the cluster, used to write the overflow records.
        tag: The key prefix of the partition (group of Redis keys) in which ``tx`` runs.
        gateway: The id of this gateway.
        tx: The transaction that is about to commit.
        is_main: Whether this is the database's main partition. Any other leaves out the messages.
    """
    messages = tx.messages if is_main else []
    filled = [name for name in tx.filled if tx.heads.get(name) is not None]  # not emptied again
    if deleted := tx.deleted_streams():
        # A blocked XREADGROUP must fail when its stream is deleted. No item depends on that, so the
        # names are left out if they would make the record too long to commit.
        complete = Notification(gateway, messages, filled + deleted)
        if len(record := encode(complete)) <= VALUE_BYTES_MAX:
            return [_put(store, tag, record, has_messages=bool(messages))]
    if not tx.messages and not filled:
        return []
    record = encode(Notification(gateway, messages, filled))
    if len(record) > VALUE_BYTES_MAX and messages:
        overflow = await _store_overflow(store, tag, gateway, messages)
        room = VALUE_BYTES_MAX - len(encode(Notification(overflow, [], filled)))
        record = encode(Notification(overflow, _shortest(messages, room), filled))
    return [_put(store, tag, record, has_messages=bool(messages))]


def _put(store: Store, tag: bytes, record: bytes, *, has_messages: bool) -> Put:
    if not has_messages:
        return Put(tag + NOTIFICATION, msgspec.Raw(record))
    key = tag + NOTIFICATION + secrets.token_hex(8).encode()
    return Put(key, msgspec.Raw(record), ttl_ms=store.clock.ttl_field(MESSAGES_TTL_MS))


def decode(value: Any) -> Notification:
    """Build a `Notification` from the value that a Redis gateway has written to the store.

    A notification tells other gateways about published messages, and about keys that have new items
    for blocked commands such as BRPOP.
    """
    origin, messages, filled = value
    return Notification(origin if type(origin) is bytes else Overflow(*origin), messages, filled)


async def read_messages(store: Store, tag: bytes, notification: Notification) -> Messages:
    """Return the published messages of a notification from another gateway.

    Long messages are read from separate overflow records. If those cannot be read, return only the
    messages that the notification itself holds.
    """
    overflow = notification.origin
    if not isinstance(overflow, Overflow):
        return notification.messages
    parts = []
    try:
        for keys in _keys_by_request(tag, overflow):
            records = await store.read(keys)
            parts += [_decode_part(record.value) for record in records if record is not None]
    except KVError as error:
        log.warning("subscribers miss a long message that cannot be read", error=str(error))
        return notification.messages
    if len(parts) < overflow.parts:
        log.warning("subscribers miss a long message that has expired")
        return notification.messages
    return _decode_messages(b"".join(parts))


async def _store_overflow(store: Store, tag: bytes, gateway: bytes, messages: Messages) -> Overflow:
    data = memoryview(encode(messages))
    starts = range(0, len(data), PART_BYTES)
    overflow = Overflow(gateway, secrets.token_bytes(16), len(starts))
    values = (msgspec.Raw(encode(data[start : start + PART_BYTES])) for start in starts)
    ttl_ms = store.clock.ttl_field(OVERFLOW_TTL_MS)
    for keys in _keys_by_request(tag, overflow):
        await store.commit([Put(key, next(values), ttl_ms=ttl_ms) for key in keys])
    return overflow


def _keys_by_request(tag: bytes, overflow: Overflow) -> list[list[bytes]]:
    keys = [tag + OVERFLOW + overflow.id + b"%d" % part for part in range(overflow.parts)]
    return [keys[at : at + PARTS_PER_REQUEST] for at in range(0, len(keys), PARTS_PER_REQUEST)]


def _shortest(messages: Messages, room_bytes: int) -> Messages:
    """Choose the shortest Pub/Sub messages, as many as fit into `room_bytes` together.

    They are returned in their original order.
    """
    sizes = [len(channel) + len(text) + _MESSAGE_OVERHEAD_BYTES for channel, text in messages]
    chosen = []
    for index in sorted(range(len(messages)), key=sizes.__getitem__):
        room_bytes -= sizes[index]
        if room_bytes < 0:
            break
        chosen.append(index)
    return [messages[index] for index in sorted(chosen)]
