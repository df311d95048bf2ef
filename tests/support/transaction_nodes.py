"""Batches across slots for the real nodes of `cluster_harness`, without a client."""

from itertools import count

import msgspec

from kvstore.cluster.operations import Atomic, Found, Get, Put
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import decode_record
from kvstore.security.access import EVERYTHING
from kvstore.wire.protocol import Request
from tests.support.cluster_harness import SLOT_COUNT

_numbers = count(1)


def key_in(slot, slot_count=SLOT_COUNT):
    """Return a key of this slot."""
    return next(key for n in count() if slot_of(key := b"key:%d" % n, slot_count) == slot)


def batch(keys, value):
    """Return a batch across slots that writes one value to all keys."""
    raw = msgspec.Raw(msgspec.msgpack.encode(value))
    return Atomic([Put(key, raw) for key in keys], across_slots=True)


async def call(node, op, timeout_ms=30_000, access=EVERYTHING):
    """Return the result of one operation."""
    request = Request(1, 0x7E57, next(_numbers), False, timeout_ms, 0, [op], [])
    (result,) = (await node.submit(request, access)).results
    return result


async def values(node, keys):
    """Return the values of these keys; None for absent ones."""
    results = [await call(node, Get(key)) for key in keys]
    return [
        msgspec.msgpack.decode(decode_record(each.record).value) if type(each) is Found else None
        for each in results
    ]
