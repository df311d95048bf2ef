"""The encoding of rows, and the errors of files that cannot be decoded."""

from __future__ import annotations

import zlib
from contextlib import contextmanager
from typing import TYPE_CHECKING, cast

import msgpack
import msgspec
from isal import igzip, isal_zlib

from kvstore.errors import CorruptValue

if TYPE_CHECKING:
    from collections.abc import Iterator


Row = tuple[bytes, bytes]
"""A key and its record, as nodes store it (`cluster.records`)."""

encode_rows = msgspec.msgpack.Encoder().encode
decode_rows = msgspec.msgpack.Decoder(list[Row]).decode


def decompress(data: bytes) -> bytes:
    """Decompress gzip data. Call this inside ``with reading(name)``, which converts its errors."""
    content: bytes = igzip.decompress(data)  # type: ignore[no-untyped-call]
    return content


@contextmanager
def reading(name: str) -> Iterator[None]:
    """Turn read, decompression and decoding errors in the ``with`` block into `CorruptValue`."""
    try:
        yield
    except (
        EOFError,
        OSError,
        ValueError,
        cast("type[Exception]", isal_zlib.error),  # its stub calls it an instance
        msgpack.UnpackException,
        msgspec.MsgspecError,
        zlib.error,
    ) as error:
        raise CorruptValue(f"the file {name} of the backup cannot be read: {error}") from None
