"""Splits files into parts: content-addressed chunks, which the revisions of a model share.

A part is known by its SHA-256. A ``.safetensors`` file is cut where its tensors begin and end, so a
tensor that has not changed gives the same parts, wherever it lies in whichever file. Other files,
and long tensors, are cut every `PART_BYTES_MAX`. The cuts depend on the file alone, so a machine
can cut the files that it has, and find the same parts as the publisher.
"""

import hashlib
import io
from collections.abc import Iterator
from contextlib import suppress
from itertools import pairwise
from typing import Annotated, Any, BinaryIO, Final

import msgspec

from kvstore.errors import BadRequest, CorruptValue
from kvstore.models.safetensors import SUFFIX, header_bytes, tensor_places

PART_BYTES_MAX: Final = 8 * 1_048_576

_TENSOR_BYTES_MIN: Final = 65_536
"""Minimum size of a tensor that gets its own part.

Adjacent smaller tensors share a part, because a request would cost more than their bytes.
"""


class Part(msgspec.Struct, frozen=True, array_like=True):
    """One chunk of a model file, and where its bytes are in the store.

    Normally each chunk is a value of its own. Older releases stored a whole file as one value. The
    chunks of such a file share one key, and differ in `offset`.

    Attributes:
        key: The key of the value that contains the chunk.
        size: The length of the chunk in bytes.
        sha256: The SHA-256 digest of the chunk, in hex; empty if it is not known.
        offset: Where the chunk begins in that value; 0 if the chunk is the whole value.
    """

    key: Annotated[str, msgspec.Meta(pattern="^model-files:")]
    size: Annotated[int, msgspec.Meta(gt=0, le=PART_BYTES_MAX)]
    sha256: str = ""
    offset: Annotated[int, msgspec.Meta(ge=0)] = 0


Layout = dict[str, list[Part]]
"""The parts of each file of a revision, in their order."""


def decode_layout(stored: Any) -> Layout:
    """Decode a revision's layout: the mapping from each file name to its parts (chunks).

    Raises:
        CorruptValue: the value is not a valid layout.
    """
    try:
        return msgspec.msgpack.decode(stored, type=Layout)
    except (msgspec.DecodeError, TypeError) as error:
        raise CorruptValue(f"the list of a revision's parts is damaged: {error}") from error


def parts_of_whole(key: str, size: int) -> list[Part]:
    """Describe an unchunked file as a list of parts, each a byte range of the value at ``key``.

    Older releases stored each file whole, under a single key.
    """
    return [Part(key, len(span), offset=span.start) for span in _spans(0, size)]


def cut(name: str, file: BinaryIO, size: int | None = None) -> list[range]:
    """Split a file into parts (chunks), and return their byte ranges.

    ``name`` is the file's name. If it ends with ``.safetensors``, the file is also split at the
    boundaries of its large tensors. If ``size`` is given, only the first ``size`` bytes are split.
    """
    if size is None:
        size = file.seek(0, io.SEEK_END)
    edges = {0, size}
    if name.endswith(SUFFIX):
        with suppress(BadRequest):  # the file has the suffix, but another format
            edges |= {edge for edge in _tensor_edges(file) if 0 < edge < size}
    return [span for begin, end in pairwise(sorted(edges)) for span in _spans(begin, end)]


def read_span(file: BinaryIO, span: range) -> tuple[bytes, str]:
    """Return a byte range of a file, with its SHA-256 in hex."""
    file.seek(span.start)
    data = file.read(len(span))
    return data, hashlib.sha256(data).hexdigest()


def _spans(begin: int, end: int) -> list[range]:
    return [range(at, min(at + PART_BYTES_MAX, end)) for at in range(begin, end, PART_BYTES_MAX)]


def _tensor_edges(file: BinaryIO) -> Iterator[int]:
    file.seek(0)
    header = file.read(header_bytes(file.read(8)))
    first = file.tell()
    places = tensor_places(header)
    yield first
    for begin, end in (place.data_offsets for place in places.values()):
        if end - begin >= _TENSOR_BYTES_MIN:
            yield from (first + begin, first + end)
