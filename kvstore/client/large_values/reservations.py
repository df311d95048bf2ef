"""Reservations of the disk space that uploads in progress still need.

The free space that a node reports ignores what running uploads have yet to send. So each big upload
*reserves* the space for its content in one record (`large_values.RESERVATIONS`). An upload that
does not fit beside the other reservations is refused at its beginning.

Nodes take no reservation from a client whose token is limited to some prefixes: it could keep all
others from uploading. Its own uploads still respect the reservations of others.

The reservation of a client that died expires after `RESERVATION_TTL_MS`. Reservations are only an
estimate, because small uploads and small values reserve nothing. So no failure here makes an upload
fail.
"""

import time
from contextlib import suppress
from hashlib import blake2b
from typing import Final

import msgspec

from kvstore.client.core import ClientCore
from kvstore.client.exchange import Flow
from kvstore.cluster.large_values import RENEW_AFTER_MS, RESERVATIONS, encode
from kvstore.cluster.operations import ABSENT, Absent, Conflict, Found, Get, Put
from kvstore.cluster.records import RecordError, decode_record, record_version

RESERVATION_TTL_MS: Final = 3 * RENEW_AFTER_MS
"""A reservation expires if it is not renewed for this time."""

RESERVATION_THRESHOLD_DIVISOR: Final = 1_000
"""An upload below a thousandth of the free space makes no reservation, which costs two writes."""


class Reservation(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The disk space that is reserved for the upload of one large value.

    ``size`` is in bytes. ``upload`` is a hash of the upload's id: the id itself would give anyone
    who reads the reservation access to the uploaded content.
    """

    upload: bytes
    size: int
    renewed_ms: int
    """Unix time. If a client's clock is wrong, its reservation does not count."""


_decode: Final = msgspec.msgpack.Decoder(list[Reservation]).decode

TIMEOUT_S: Final = 2.0
"""Timeout of a reservation request. After it, the upload continues without a reservation."""


def reserve(
    core: ClientCore, upload: bytes, size: int, deadline: float, room: int | None = None
) -> Flow[int]:
    """Try to reserve disk space for an upload; return the bytes reserved by other uploads.

    This is best effort: a failure to store the reservation is not reported. If the existing
    reservations cannot be read, the result is 0 and nothing is reserved.

    Args:
        core: The client's sans-I/O core, which executes the requests.
        upload: The id of the upload.
        size: The number of bytes still to be uploaded; 0 releases the reservation.
        deadline: When to stop trying.
        room: The cluster's free space in bytes. If `size` plus the other uploads' reservations
            exceeds it, nothing is reserved. None skips this check.
    """
    name = blake2b(upload, digest_size=8).digest()
    deadline = min(deadline, core.now() + TIMEOUT_S)
    while True:
        found = yield from core.execute_one(Get(RESERVATIONS), RESERVATIONS, deadline)
        if type(found) is Found:
            version = record_version(found.record)
            listed = _decode_list(found.record)
        elif type(found) is Absent:
            version = ABSENT
            listed = []
        else:
            return 0
        now_ms = time.time_ns() // 1_000_000
        others = [
            other
            for other in listed
            if other.upload != name and abs(now_ms - other.renewed_ms) < RESERVATION_TTL_MS
        ]
        needed = sum(other.size for other in others)
        if room is not None and needed + size > room:
            return needed
        if size:
            others.append(Reservation(name, size, now_ms))
        put = Put(RESERVATIONS, msgspec.Raw(encode(others)), expect=version)
        outcome = yield from core.execute_one(put, RESERVATIONS, deadline)
        if type(outcome) is not Conflict:
            return needed


def _decode_list(record: bytes) -> list[Reservation]:
    with suppress(RecordError, msgspec.MsgspecError):  # a damaged list is replaced
        return _decode(decode_record(record).value)
    return []
