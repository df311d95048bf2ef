"""Appending to a value, at the cost of the new bytes (`cluster.large_values` has the format).

Every append ends with one put, on the condition that the key is unchanged. Usually an append adds
to the parts of a large value. But it rewrites the whole value

- while the value is short, and once when it becomes a large value;
- after many appends, so that the nodes delete the pieces that are no longer needed;
- if it adds more than it may hold in memory;
- if another append, perhaps of a program that has died, has taken the keys that it needs.
"""

from typing import Any, Final

import msgspec
from msgspec.structs import replace

from kvstore.client import flows
from kvstore.client.core import ClientCore
from kvstore.client.exchange import Flow
from kvstore.client.large_values.downloads import Content
from kvstore.client.large_values.uploads import STEP_TIMEOUT_S_MIN, cut, put_bytes
from kvstore.client.large_values.writing import Writing
from kvstore.client.outcomes import Key, entry_of, shown, value_of
from kvstore.cluster.large_values import (
    PART_BYTES,
    PIECES_MAX,
    Appended,
    Manifest,
    encode,
    manifest_of,
)
from kvstore.cluster.operations import ABSENT, KEEP_TTL_MS, Atomic, Found, Get, Put, PutManifest
from kvstore.cluster.placement.slots import slots_of
from kvstore.cluster.records import record_version
from kvstore.errors import Unavailable, ValueReplaced, VersionConflict
from kvstore.values.codec import check_key, pack_value

SHORT_BYTES: Final = 65_536
"""A value up to this size stays one record: writing it costs no more than adding a piece."""

NEW_BYTES_MAX: Final = 8 * PART_BYTES
"""Limit on the new bytes that an append buffers in memory."""

BYTES_PER_PIECE: Final = 32_768
"""A value is rewritten once it has had one appended piece per this number of bytes. So rewrites add
this many bytes to the mean cost of an append, however long the value is."""


class Appending(Writing):
    """A writer that appends bytes to an existing value, keeping its content type and expiry.

    Args:
        core: The client's sans-I/O core, which executes the requests.
        key: The key whose value is extended.
        record: The key's current record. It holds the bytes of a small value, or the manifest (the
            description of the parts) of a large value.
    """

    def __init__(self, core: ClientCore, key: Key, record: bytes) -> None:
        entry = entry_of(record, key)
        self._entry = entry
        self._put: dict[str, Any] = {
            "ttl": flows.KEEP,
            "if_version": entry.version,
            "content_type": entry.content_type,
        }
        super().__init__(core, key, **self._put)
        self._what = f"append to {shown(key)}"
        self._record = record
        self._manifest = manifest_of(record)
        self.size = len(entry.value) if self._manifest is None else self._manifest.size
        self._added: bytearray | None = bytearray()
        """The new bytes; None once the whole value is being rewritten."""
        self._lacks_old_bytes = False

    def write(self, data: Any, timeout_s: float) -> Flow[None]:
        """Buffer bytes to append to the value.

        Once the appended bytes exceed `NEW_BYTES_MAX`, the writer switches to uploading the whole
        value again, with the appended bytes at its end.
        """
        if self._added is not None:
            try:
                view = memoryview(data)
            except TypeError:
                return (yield from super().write(data, timeout_s))  # raises `BadRequest`
            if len(self._added) + view.nbytes <= NEW_BYTES_MAX:
                self._added += view.tobytes()
                self.size += view.nbytes
                return None
        yield from self._switch_to_rewrite(timeout_s)
        return (yield from super().write(data, timeout_s))

    def finish(self, timeout_s: float) -> Flow[str]:
        """Commit the append, and return the version of the value."""
        added = self._added
        old = self._manifest
        if added is not None and not added:
            return self._entry.version
        if added and old:
            new = yield from self._add(old, added, timeout_s)
            if new is not None:
                return (yield from self._put_manifest(new, timeout_s))
        if added and SHORT_BYTES < self.size <= PART_BYTES:  # `Writing` would not use parts
            whole = (yield from self._read(0, timeout_s)) + added
            upload = flows.upload_for(self._core, self._key, **self._put)
            return (yield from put_bytes(upload, whole, timeout_s))
        yield from self._switch_to_rewrite(timeout_s)
        return (yield from super().finish(timeout_s))

    def _put_manifest(self, manifest: Manifest, timeout_s: float) -> Flow[str]:
        """Store a large value's new manifest (its list of parts), and return the new version.

        The write is conditional: it fails if the key has changed since this append read it.
        """
        key = check_key(self._key)
        put = PutManifest(
            key,
            msgspec.Raw(encode(manifest)),
            content_type=self._entry.content_type,
            ttl_ms=KEEP_TTL_MS,
            expect=record_version(self._record),
        )
        deadline = self._core.now() + timeout_s
        outcome = yield from self._core.execute_one(Atomic([put]), key, deadline)
        return flows.version_of_put(outcome, self._key)

    def _add(self, old: Manifest, added: bytearray, timeout_s: float) -> Flow[Manifest | None]:
        """Store appended bytes as new parts of a large value, and return its updated manifest.

        Return None if the whole value must be rewritten instead.
        """
        last, filled = divmod(old.size, PART_BYTES)
        before = old.appended or Appended(from_part=last, first=0, end=0)
        if before.end >= max(PIECES_MAX, old.size // BYTES_PER_PIECE):
            return None
        first = before.first
        data = bytes(added)
        if not 0 < before.end - first < PIECES_MAX or filled + len(added) >= PART_BYTES:
            first = before.end
            data = (yield from self._read(last * PART_BYTES, timeout_s)) + data
        parts = cut(memoryview(data))
        has_incomplete_part = self.size % PART_BYTES != 0
        end = before.end + 1 if has_incomplete_part else before.end
        appended = replace(before, first=first, end=end)
        new = replace(old, size=self.size, sha256=b"", appended=appended)
        keys = [new.keys_of(number)[-1] for number in range(last, last + len(parts))]
        return new if (yield from self._store_once(keys, parts, timeout_s)) else None

    def _store_once(
        self, keys: list[bytes], parts: list[memoryview], timeout_s: float
    ) -> Flow[bool]:
        """Store each part of a large value under its key, unless that key already exists.

        Returns:
            Whether every key now holds the given part.
        """
        core = self._core
        deadline = core.now() + max(timeout_s, STEP_TIMEOUT_S_MIN)
        slots = slots_of(keys, core.table.slot_count)
        size = sum(map(len, parts))
        pairs = zip(keys, parts, strict=True)
        puts = [Put(key, msgspec.Raw(pack_value(part)), expect=ABSENT) for key, part in pairs]
        yield from core.execute([*puts], slots, deadline, size_bytes=size)
        # Read the keys back: with a restricted access token, the conditional put reports success
        # even if the key exists.
        found = yield from core.execute([*map(Get, keys)], slots, deadline, size_bytes=size)
        return all(
            type(one) is Found and value_of(one.record, self._key) == part
            for one, part in zip(found, parts, strict=True)
        )

    def _switch_to_rewrite(self, timeout_s: float) -> Flow[None]:
        """Switch from appending to rewriting the whole value, unless already switched.

        Writes the value's existing bytes again, followed by the bytes appended so far.
        """
        if self._lacks_old_bytes:
            raise Unavailable(f"{self._what}: an earlier write has failed; nothing was written")
        if self._added is None:
            return
        self._lacks_old_bytes = True  # first, so that an interrupt cannot lose bytes unnoticed
        added = self._added
        self._added = None
        old_size = self.size - len(added)
        self.size = 0
        while self.size < old_size:
            yield from super().write((yield from self._read(self.size, timeout_s)), timeout_s)
        yield from super().write(added, timeout_s)
        self._lacks_old_bytes = False

    def _read(self, begin: int, timeout_s: float) -> Flow[bytes]:
        """Return bytes of the value as it was before this append, starting at offset `begin`.

        For a large value, which is stored in parts, the result may stop before the value's end. It
        covers at least one part.
        """
        if self._manifest is None:
            return bytes(self._entry.value[begin:])
        content = Content(self._core, self._key, self._record)
        try:
            parts = yield from content.read(begin, content.size, self._core.now() + timeout_s)
        except ValueReplaced as error:
            problem = f"{self._what}: the value was replaced in the meantime; nothing was written"
            raise VersionConflict(problem, None) from error
        return b"".join(parts)
