"""Opaque strings for users to store and pass back: unpadded base64url with a checksum.

Scan cursors and watch tokens use this encoding. The checksum detects a damaged string.
"""

from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2b
from typing import Final
from zlib import crc32

_CHECKSUM_BYTES: Final = 4


def seal(body: bytes) -> str:
    """Encode bytes as unpadded base64url, with a CRC-32 appended."""
    whole = body + crc32(body).to_bytes(_CHECKSUM_BYTES, "big")
    return urlsafe_b64encode(whole).rstrip(b"=").decode()


def unseal(text: str) -> bytes:
    """Decode a string from `seal`, and verify its checksum.

    Raises:
        ValueError, AttributeError: `text` is damaged, or is not a string.
    """
    whole = urlsafe_b64decode(text.encode("ascii") + b"=" * (-len(text) % 4))
    body = whole[:-_CHECKSUM_BYTES]
    checksum = whole[-_CHECKSUM_BYTES:]
    if crc32(body).to_bytes(_CHECKSUM_BYTES, "big") != checksum:
        raise ValueError("the checksum is wrong")
    return body


def mark_of(owner: bytes) -> bytes:
    """Return a 4-byte hash of a key prefix or a cluster id.

    Scan cursors and tokens contain this hash, so that they are rejected if they are used with
    another prefix or cluster.
    """
    return blake2b(owner, digest_size=4).digest()
