"""Large values: a small record at the key, and the content beside it in *parts*.

::

    slot of the key       b"model"               -> manifest: upload id, size, digest
                          hidden: upload record  -> key, state
    any slots, by hash    hidden: part 0, 1, ... -> up to 1 MiB of content each

**Writing.** The client puts the upload record, then the parts, then publishes: one atomic batch in
the slot of the key writes the manifest and marks the upload record as published. It succeeds only
if the upload record is still the one that the client wrote last, and if the caller's own condition
holds. So a reader sees the old value or the new one, and a blind put of the key reads nothing.

**Reading.** Only the manifest is read from the primary with a quorum. Any replica may answer for a
part, because a part is written once and never changes: it is the right one, or absent.

**Appending.** The client adds parts to the published upload, and then replaces the manifest if it
is unchanged. A part never changes, so an incomplete last part is stored as *pieces*, mostly one for
each append (`Appended`). Pieces that were joined stay as long as the upload.

**Removing.** Nothing has to happen when a key is overwritten, deleted or expires. Each primary
periodically collects garbage in its slots (`kvstore.node.garbage_collection`), by two rules:

1. An upload record is deleted when it is no longer needed: the key refers to something else, or the
   upload was not renewed for `ABANDONED_AFTER_MS` (`is_garbage`).
2. A part is deleted when its upload record does not exist.

The two rules never delete content in use, because a manifest is only ever written together with its
upload record or in place of one of the same upload, an upload id is never used again, and a key
that has stopped referring to an upload never does so again. They also leave no garbage behind, even
if a client or a node dies or a message arrives late: a part cannot be written before its upload
record, and each rule looks only at the records that exist now.

**Hidden keys** begin with `HIDDEN`. Eight of its 16 bytes were drawn at random, so no user had such
keys before, and now the store refuses them. They lie in a table of their own, so scans, counts and
the removal of expired keys never meet them.

**The manifest's mark** is the format byte of its record (`records.MANIFEST_FORMAT`). Users choose
only the bytes after it, so no user's value can be taken for a manifest.
"""

from enum import IntEnum
from functools import lru_cache
from hashlib import blake2b
from typing import Final

import msgspec
from mmh3 import mmh3_32_uintdigest

from kvstore.cluster.records import MANIFEST_FORMAT, RecordError, decode_record, is_manifest

HIDDEN: Final = b"\x00\xffringkv\x85\xf9\xb9jAK+\xf5"
"""Prefix of all internal keys, which users cannot read or write."""

HIDDEN_END: Final = HIDDEN[:-1] + bytes([HIDDEN[-1] + 1])
"""Sorts after all hidden keys."""

PART_BYTES: Final = 1_048_576
"""Bytes of content in each part; the last part may be shorter. A record cannot hold more."""

SIZE_BYTES_MAX: Final = 1 << 40
"""Maximum size of a large value: a terabyte, which is a million parts."""

PIECES_MAX: Final = 128
"""Maximum number of pieces in an incomplete last part. The next append merges them."""

_APPENDED_PARTS: Final = 1 << 30
_PIECES: Final = 1 << 31
"""Offsets added to the numbers in the keys of appended parts and of pieces."""

ABANDONED_AFTER_MS: Final = 300_000
"""An upload that was not renewed for this long is abandoned. Until then it can be resumed."""

RENEW_AFTER_MS: Final = 20_000
"""Interval at which a client renews its upload. Several renewals may fail before the upload is
abandoned."""

READERS_MS: Final = 30_000
"""How long replaced content is kept, so that clients that are reading it can finish."""

PARTS: Final = HIDDEN + b"p"
UPLOADS: Final = HIDDEN + b"u"
"""Key prefixes of parts and of upload records."""

RESERVATIONS: Final = HIDDEN + b"r"
"""The key of the list of uploads that reserve disk space
(`kvstore.client.large_values.reservations`)."""


class State(IntEnum):
    """Whether the upload of a large value is still in progress (open) or has been published."""

    OPEN = 0
    PUBLISHED = 1


class Upload(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The stored record that tracks one upload of a large value.

    ``key`` is the user key that the value is uploaded to. ``state`` says whether the upload is
    still in progress, or has been published (made visible at that key).
    """

    key: bytes
    state: State


class Appended(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The field of a large value's manifest that locates the data added by appends.

    A large value is stored in numbered *parts* of `PART_BYTES`. If an append leaves the last part
    incomplete, that part is stored in smaller *pieces*, which have their own numbering.

    Attributes:
        from_part: The number of the first part that an append wrote.
        first: The start of ``range(first, end)``, the piece numbers of the incomplete last part.
        end: The exclusive end of that range.
    """

    from_part: int
    first: int
    end: int


class Manifest(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The small record at the key of a large value, which says where the content is stored.

    The content is stored in separate records, called parts, of up to ``part_bytes`` each. Their
    keys are derived from the id ``upload``. ``sha256`` is empty if the writer did not ask for a
    digest, and after an append.
    """

    upload: bytes
    size: int
    part_bytes: int
    sha256: bytes = b""
    appended: Appended | None = None

    def part_size(self, number: int) -> int:
        """Return the size in bytes of part ``number`` of this large value, counting from 0."""
        return min(self.part_bytes, self.size - number * self.part_bytes)

    def keys_of(self, number: int) -> list[bytes]:
        """Return the keys under which part ``number`` of this large value is stored.

        Usually that is one key. If appends have left the last part incomplete, that part is stored
        in smaller pieces, each under its own key.
        """
        appended = self.appended
        if appended is None or number < appended.from_part:
            return [part_key(self.upload, number)]
        # A stored record never changes, so appends do not reuse the keys of the original upload.
        if self.part_size(number) == self.part_bytes:
            return [part_key(self.upload, _APPENDED_PARTS + number)]
        return [part_key(self.upload, _PIECES + n) for n in range(appended.first, appended.end)]

    @property
    def content_id(self) -> bytes:
        """An id of this large value's content, which changes with each append.

        It is the id of the upload that created the value, plus the current size after any append.
        It is unique, with one exception: if an operator forces a recovery that loses an append
        (rule 19 of `protocol.md`), a later append can produce the same size, and so the same id.
        """
        return self.upload if self.appended is None else b"%b-%x" % (self.upload, self.size)


encode = msgspec.msgpack.Encoder().encode
_decode_manifest = msgspec.msgpack.Decoder(Manifest).decode
decode_upload = msgspec.msgpack.Decoder(Upload).decode


def decode_manifest(packed: bytes | msgspec.Raw) -> Manifest:
    """Decode and validate a manifest, the record that says where a large value is stored.

    Nodes call this before they store a manifest.

    Raises:
        RecordError: the manifest cannot be decoded, or its sizes are invalid.
    """
    try:
        manifest = _decode_manifest(packed)
    except msgspec.DecodeError as error:
        raise RecordError(f"the manifest of a large value cannot be read: {error}") from error
    if not (0 <= manifest.size <= SIZE_BYTES_MAX and manifest.part_bytes == PART_BYTES):
        raise RecordError(
            f"a large value of {manifest.size} bytes in parts of {manifest.part_bytes}"
        )
    if (end := manifest.appended) and not 0 <= end.first <= end.end <= end.first + PIECES_MAX:
        raise RecordError(f"a large value that ends with the pieces {end.first} to {end.end}")
    return manifest


def manifest_of(record: bytes | None) -> Manifest | None:
    """Return the manifest in a record; None if there is no record, or it holds a small value.

    Raises:
        RecordError: the record or the manifest is damaged.
    """
    if record is None or not is_manifest(record):
        return None
    return decode_manifest(decode_record(record, MANIFEST_FORMAT).value)


def is_hidden(key: bytes) -> bool:
    """Return whether ``key`` is reserved for internal records, which users cannot access."""
    return key.startswith(HIDDEN)


def upload_id(key: bytes, slot: int, slot_count: int, unique: bytes) -> bytes:
    """Build the id for an upload of a large value to ``key``.

    Args:
        key: The user key that will hold the value.
        slot: The slot of ``key``. The upload's record is placed in the same slot.
        slot_count: The number of slots of the cluster.
        unique: Different for every upload; only letters, digits and dashes.
    """
    # The hash tag puts the upload's record into the same slot as `key`. The hash of `key` at the
    # end stops a client from using the id for another key (`kvstore.security.access`).
    return b"{%b}%b-%b" % (_tag_of(slot, slot_count), unique, _mark_of(key))


def is_upload_of(upload: bytes, key: bytes) -> bool:
    """Return whether the upload id was created for this key."""
    return upload.endswith(b"-" + _mark_of(key))


def _mark_of(key: bytes) -> bytes:
    return blake2b(key, digest_size=16).hexdigest().encode()


def upload_key(upload: bytes) -> bytes:
    """Return the key of the record that tracks the large-value upload with the id ``upload``."""
    return UPLOADS + upload


def part_key(upload: bytes, number: int) -> bytes:
    """Return the key that stores part ``number`` of the large value with the id ``upload``.

    The id starts with a hash tag (``{...}``), which would put all parts into one slot. The returned
    key leaves out the braces, so that the parts are spread over all slots. It ends with ``number``
    in hexadecimal:

    >>> part_key(b"{1f}a0-7", 10)[len(PARTS):]
    b'1f.a0-7.0000000a'
    """
    return b"%b%b.%08x" % (PARTS, upload[1:].replace(b"}", b"."), number)


def upload_of(key: bytes) -> bytes:
    """Return the upload id of a large value, given the ``key`` that stores one of its parts.

    >>> upload_of(part_key(b"{1f}a0-7", 10))
    b'{1f}a0-7'
    """
    tag, unique, _ = key[len(PARTS) :].split(b".")
    return b"{%b}%b" % (tag, unique)


@lru_cache(maxsize=4_096)
def _tag_of(slot: int, slot_count: int) -> bytes:
    """Return a hash tag (the ``{...}`` part of a key) that places a key in ``slot``.

    The tag is found by brute force, which takes a millisecond if there are 4,096 slots.
    """
    number = 0
    while mmh3_32_uintdigest(tag := b"%x" % number) % slot_count != slot:
        number += 1
    return tag


def is_garbage(upload: Upload, *, refers: bool, unchanged_ms: int) -> bool:
    """Return whether the record of a large value's upload is no longer needed and may be deleted.

    An unfinished upload is garbage after `ABANDONED_AFTER_MS` without use. A published upload is
    garbage after `READERS_MS` without use, which gives clients time to finish reading it.

    Args:
        upload: The upload record, which names the user key that the value was uploaded to.
        refers: Whether that key holds the uploaded value now. If so, a published upload is kept,
            whatever ``unchanged_ms`` is.
        unchanged_ms: The time without use. In this time, the record has not changed and the key has
            not held the uploaded value.

    >>> replaced = Upload(b"model", State.PUBLISHED)
    >>> is_garbage(replaced, refers=False, unchanged_ms=READERS_MS)
    True
    >>> is_garbage(replaced, refers=True, unchanged_ms=READERS_MS)
    False
    """
    match upload.state:
        case State.OPEN:
            return unchanged_ms >= ABANDONED_AFTER_MS
        case State.PUBLISHED:
            return not refers and unchanged_ms >= READERS_MS
