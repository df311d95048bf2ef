"""Write a gzip file (RFC 1952) that can be truncated after any write, and continued from there.

The file is `HEADER`, any number of results of `compress`, and the trailer that `finish` appends.
`gzip.GzipFile` could continue only with a new member, and some programs silently ignore all members
but the first. This file has one member.
"""

import struct
import zlib
from typing import IO, Final

HEADER: Final = b"\x1f\x8b\x08\x00\x00\x00\x00\x00\x00\xff"
"""The signature and the method (deflate), without a name, a time or an operating system."""

_RAW_DEFLATE: Final = -zlib.MAX_WBITS
_READ_BYTES: Final = 16_384
"""Small, because deflate data can expand a thousandfold."""


def compress(data: bytes) -> bytes:
    """Return deflate blocks that refer to no earlier data, and end at a byte boundary."""
    compressor = zlib.compressobj(wbits=_RAW_DEFLATE)
    return compressor.compress(data) + compressor.flush(zlib.Z_SYNC_FLUSH)


def finish(file: IO[bytes]) -> None:
    """Read the file to compute its checksum and size, and append the last block and the trailer.

    Raises:
        zlib.error: The file is damaged.
    """
    decompressor = zlib.decompressobj(_RAW_DEFLATE)
    checksum = 0
    size = 0
    file.seek(len(HEADER))
    while compressed := file.read(_READ_BYTES):
        data = decompressor.decompress(compressed)
        checksum = zlib.crc32(data, checksum)
        size += len(data)
    file.write(zlib.compress(b"", wbits=_RAW_DEFLATE) + struct.pack("<II", checksum, size % 2**32))
    file.flush()
