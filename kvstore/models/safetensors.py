"""Single tensors of ``.safetensors`` files, read by their place in them.

The format: the length of the header in 8 bytes, a header in JSON that has the type, the shape and
the place of each tensor, and the tensors (https://github.com/huggingface/safetensors). A large
model has several such files, and an index in JSON that says in which one each tensor is.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass
from typing import Final, TypeVar

import msgspec

from kvstore.errors import BadRequest

T = TypeVar("T")

SUFFIX: Final = ".safetensors"

INDEX_SUFFIX: Final = ".index.json"
"""What the name of the index has after the name that the model would have as one file."""

HEADER_BYTES_MAX: Final = 100_000_000
"""The limit of the safetensors library."""


class TensorPlace(msgspec.Struct, frozen=True):
    """What the header says of a tensor; the offsets count from the end of the header."""

    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]

    def is_within(self, size: int) -> bool:
        """Return whether all numbers of the tensor lie in so many bytes after the header."""
        begin, end = self.data_offsets
        found = re.match(r"[A-Z]+(\d{1,3})", self.dtype)  # the bits of F32, BF16, F8_E4M3
        bits = math.prod(self.shape) * (int(found[1]) if found else 8 * (self.dtype == "BOOL"))
        return 0 <= begin <= end <= size and bits <= 8 * (end - begin)


class ShardIndex(msgspec.Struct, frozen=True):
    """What the index says: the name of the file of each tensor."""

    weight_map: dict[str, str]


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor as it is stored.

    ``numpy.frombuffer(tensor.data, "float32").reshape(tensor.shape)`` makes an array of one whose
    ``dtype`` is "F32".
    """

    dtype: str
    shape: tuple[int, ...]
    data: bytes


def header_bytes(head: bytes) -> int:
    """Return the length of the header, which the first 8 bytes of a file say.

    Raises:
        BadRequest: the file is of another format.
    """
    length = int.from_bytes(head, "little")
    if not 2 <= length <= HEADER_BYTES_MAX:
        raise BadRequest("this is no .safetensors file")
    return length


def tensor_places(header: bytes) -> dict[str, TensorPlace]:
    """Return the place of each tensor, by its name.

    Raises:
        BadRequest: the file is of another format.
    """
    try:
        places = msgspec.json.decode(header, type=dict[str, msgspec.Raw])
        places.pop("__metadata__", None)
        return {name: msgspec.json.decode(raw, type=TensorPlace) for name, raw in places.items()}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"this is no .safetensors file: {error}") from error


def find_tensor(header: bytes, name: str) -> TensorPlace:
    """Find a tensor in the header.

    Raises:
        BadRequest: the file has no such tensor, or is of another format.
    """
    return _named(tensor_places(header), name)


def find_shard(index: bytes, name: str) -> str:
    """Find the file of a tensor in the index; it is in the same folder.

    Raises:
        BadRequest: the model has no such tensor, or this is no index.
    """
    return _named(_weight_map(index), name)


def shard_names(index: bytes) -> set[str]:
    """Return the files that an index names.

    Raises:
        BadRequest: this is no index.
    """
    return set(_weight_map(index).values())


def _weight_map(index: bytes) -> dict[str, str]:
    try:
        return msgspec.json.decode(index, type=ShardIndex).weight_map
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"this is no index of .safetensors files: {error}") from error


def _named(tensors: dict[str, T], name: str) -> T:
    if name not in tensors:
        raise BadRequest(f"there is no tensor {name!r}; there are {', '.join(tensors):.500}")
    return tensors[name]
