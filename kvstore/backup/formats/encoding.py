"""The encoding and compression of rows, and the errors of files that cannot be decoded.

ISA-L compresses three to five times as fast as zlib-ng. But it returns with the upper halves of the
vector registers in use (https://github.com/intel/isa-l/issues/24), and on recent Intel processors
that slows down all later code of the thread. So ISA-L only compresses, which only `kvstore backup`
does. Decompression and checksums also run in users' programs, and use zlib-ng.
"""

import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, cast

import msgpack
import msgspec
from isal import igzip
from zlib_ng import gzip_ng, zlib_ng

from kvstore.errors import CorruptValue

Row = tuple[bytes, bytes]
"""A key and its record, as nodes store it (`cluster.records`)."""

DECODING_ERRORS: Final = (msgspec.MsgspecError, ValueError, RecursionError)
"""What msgspec raises for damaged input."""

encode_rows = msgspec.msgpack.Encoder().encode
decode_rows = msgspec.msgpack.Decoder(list[Row]).decode


def compress(data: bytes) -> bytes:
    """Compress data with gzip. Never call this in a user's program."""
    content: bytes = igzip.compress(data, compresslevel=1, mtime=0)
    return content


def decompress(data: bytes) -> bytes:
    """Decompress gzip data. Call this inside ``with reading(name)``, which converts its errors."""
    content: bytes = gzip_ng.decompress(data)  # type: ignore[no-untyped-call]
    return content


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turn read, decompression and decoding errors in the ``with`` block into `CorruptValue`."""
    try:
        yield
    except (
        EOFError,
        OSError,
        *DECODING_ERRORS,
        cast("type[Exception]", zlib_ng.error),  # its stub calls it an instance
        msgpack.UnpackException,
        zlib.error,
    ) as error:
        raise CorruptValue(f"the file {name} of the backup cannot be read: {error}") from None
