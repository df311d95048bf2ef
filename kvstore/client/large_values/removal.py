"""Deleting the content of large values that nothing refers to.

The rules are those of `cluster.large_values`. What a node sees in its own store may be old, or may
never commit. So it is only a hint: whether a record exists, and what a key refers to, is read from
the slot's primary before anything is deleted.
"""

from collections.abc import Mapping
from typing import Final

from kvstore.client.core import ClientCore, Outcome
from kvstore.client.exchange import Flow
from kvstore.cluster.large_values import State, Upload, manifest_of, upload_key
from kvstore.cluster.operations import Absent, Delete, Found, Get, Operation
from kvstore.cluster.placement.slots import slot_of

BATCH_OPERATIONS: Final = 100
"""Number of deletes per request. Other requests wait behind them for a millisecond or two."""


def delete_upload(
    core: ClientCore, deadline: float, upload_id: bytes, upload: Upload, version: bytes
) -> Flow[None]:
    """Delete the record that tracks the upload of a large value, unless the value is in use.

    Once the record is gone, the garbage collector deletes the value's content. So for a finished
    upload, this function first reads the value's key. It keeps the record if the key still refers
    to this upload, or if the read fails.

    An unused value cannot come into use later. A key that was overwritten or deleted never refers
    to the same upload again, and an unfinished upload cannot finish without its record.

    `upload` is the content of the record. The record is deleted only if it still has `version`.
    """
    if upload.state is State.PUBLISHED:
        found = yield from core.execute_one(Get(upload.key), upload.key, deadline)
        if type(found) not in (Found, Absent):
            return
        manifest = manifest_of(found.record) if type(found) is Found else None
        if manifest is not None and manifest.upload == upload_id:
            return
    key = upload_key(upload_id)
    yield from core.execute_one(Delete(key, version), key, deadline)


def delete_orphans(
    core: ClientCore, deadline: float, parts: Mapping[bytes, list[bytes]]
) -> Flow[set[bytes]]:
    """Delete the orphans among the given parts (chunks) of large values.

    Each upload of a large value has a record that tracks it. A part is an orphan if the record of
    its upload does not exist. A node's garbage collector calls this periodically, so it finds an
    orphan again if the delete fails or times out.

    Args:
        core: The client's core.
        deadline: When to stop trying.
        parts: The keys of the parts to check, grouped by upload id.

    Returns:
        The ids of the uploads whose record was found. The garbage collector caches them, so that it
        need not check their parts again for a while.
    """
    uploads = list(parts)
    found = yield from _execute(core, deadline, [Get(upload_key(upload)) for upload in uploads])
    exist = {upload for upload, one in zip(uploads, found, strict=True) if type(one) is Found}
    absent = [upload for upload, one in zip(uploads, found, strict=True) if type(one) is Absent]
    keys = [key for upload in absent for key in parts[upload]]
    for at in range(0, len(keys), BATCH_OPERATIONS):
        batch: list[Operation] = [Delete(key) for key in keys[at : at + BATCH_OPERATIONS]]
        yield from _execute(core, deadline, batch)
    return exist


def _execute(core: ClientCore, deadline: float, ops: list[Operation]) -> Flow[list[Outcome]]:
    yield from core.ready(deadline)
    count = core.table.slot_count
    slots = [slot_of(op.key, count) for op in ops if isinstance(op, Get | Delete)]
    return (yield from core.execute(ops, slots, deadline))
