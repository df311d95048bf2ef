"""Parses the headers of ``.safetensors`` files, so that single tensors can be read by offset.

The format: the length of the header in 8 bytes, a header in JSON that has the type, the shape and
the offsets of each tensor, and the tensors (https://github.com/huggingface/safetensors). A large
model has several such files, and an index in JSON that says in which one each tensor is.
"""

import math
import re
from dataclasses import dataclass
from typing import Final

import msgspec

from kvstore.errors import BadRequest

SUFFIX: Final = ".safetensors"

INDEX_SUFFIX: Final = ".index.json"
"""The suffix of a shard index, as in ``model.safetensors.index.json``."""

HEADER_BYTES_MAX: Final = 100_000_000
"""Maximum size of a file's header, the same as in the safetensors library."""


class TensorPlace(msgspec.Struct, frozen=True):
    """A tensor's type, shape and byte offsets, as listed in a ``.safetensors`` file's header.

    The offsets are relative to the end of the header.
    """

    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]

    def is_within(self, size: int) -> bool:
        """Return whether the whole tensor fits into the ``size`` bytes after the header."""
        begin, end = self.data_offsets
        found = re.match(r"[A-Z]+(\d{1,3})", self.dtype)  # the bits of F32, BF16, F8_E4M3
        element_bits = 0  # of an unknown type
        if found:
            element_bits = int(found[1])
        elif self.dtype == "BOOL":
            element_bits = 8
        bits = math.prod(self.shape) * element_bits
        return 0 <= begin <= end <= size and bits <= 8 * (end - begin)


class ShardIndex(msgspec.Struct, frozen=True):
    """The JSON index of a model whose weights are split into files: each tensor's file name."""

    weight_map: dict[str, str]


@dataclass(frozen=True, slots=True)
class Tensor:
    """A tensor from a ``.safetensors`` file: its element type, its shape and its raw bytes.

    For example, if ``dtype`` is "F32", this converts the tensor to a NumPy array:
    ``numpy.frombuffer(tensor.data, "float32").reshape(tensor.shape)``.
    """

    dtype: str
    shape: tuple[int, ...]
    data: bytes


def header_bytes(head: bytes) -> int:
    """Return the length of a ``.safetensors`` file's header, given the file's first 8 bytes.

    Raises:
        BadRequest: the length is not plausible, so this is not a ``.safetensors`` file.
    """
    length = int.from_bytes(head, "little")
    if not 2 <= length <= HEADER_BYTES_MAX:
        raise BadRequest("this is no .safetensors file")
    return length


def tensor_places(header: bytes) -> dict[str, TensorPlace]:
    """Parse a ``.safetensors`` header; map each tensor's name to its type, shape and offsets.

    Raises:
        BadRequest: the data is not a ``.safetensors`` header.
    """
    try:
        places = msgspec.json.decode(header, type=dict[str, msgspec.Raw])
        places.pop("__metadata__", None)
        return {name: msgspec.json.decode(raw, type=TensorPlace) for name, raw in places.items()}
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"this is no .safetensors file: {error}") from error


def find_tensor(header: bytes, name: str) -> TensorPlace:
    """Return the type, shape and offsets of the tensor `name` from a ``.safetensors`` header.

    Raises:
        BadRequest: the header lists no such tensor, or is not a ``.safetensors`` header.
    """
    return _named(tensor_places(header), name)


def find_shard(index: bytes, name: str) -> str:
    """Return the path of the file (shard) that contains the tensor `name`.

    `index` is the content of a shard index, such as ``model.safetensors.index.json``. The path is
    relative to the folder of that index.

    Raises:
        BadRequest: the model has no such tensor, or the data is not a shard index.
    """
    return _named(_weight_map(index), name)


def shard_names(index: bytes) -> set[str]:
    """Return the names of a model's weights files (shards), given the content of its shard index.

    Raises:
        BadRequest: the data is not a shard index.
    """
    return set(_weight_map(index).values())


def _weight_map(index: bytes) -> dict[str, str]:
    try:
        return msgspec.json.decode(index, type=ShardIndex).weight_map
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"the file contains no index of .safetensors files: {error}") from error


def _named[T](tensors: dict[str, T], name: str) -> T:
    if name not in tensors:
        raise BadRequest(f"there is no tensor {name!r}, but there are {', '.join(tensors):.500}")
    return tensors[name]
