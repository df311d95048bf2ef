"""Finds files that cannot be what their publisher meant: pointers, cut weights, missing shards."""

from __future__ import annotations

import io
import logging
import re
from collections import Counter
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, BinaryIO, Final

from kvstore.errors import BadRequest
from kvstore.models.checks import CHECKS_FILE, parse_checks
from kvstore.models.files import open_file
from kvstore.models.safetensors import (
    HEADER_BYTES_MAX,
    INDEX_SUFFIX,
    SUFFIX,
    shard_names,
    tensor_places,
)

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping
    from pathlib import Path

log = logging.getLogger(__name__)

_POINTER: Final = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\r?\n")
_SHARD: Final = re.compile(r"(.+)-\d{5}-of-(\d{5})(\.safetensors|\.gguf|\.bin)")
_WHOLE_AGAIN: Final = "wait until it is saved, or fetch it again"


def check_files(files: Mapping[str, Path | bytes]) -> None:
    """Refuse files from which no program could load the model.

    Raises:
        BadRequest: it names the first such file, and the remedy.
    """
    try:
        for name, file in files.items():
            with open_file(file) as source:
                _check_file(name, source, files)
        _check_numbered_shards(files)
    except BadRequest as error:
        raise BadRequest(f"{error}. --no-check (check=False) publishes it as it is") from error


def _check_file(name: str, file: BinaryIO, names: Collection[str]) -> None:
    if _POINTER.match(file.read(64)):
        raise BadRequest(f"{name!r} is a Git LFS pointer, not the file: run `git lfs pull`")
    file.seek(0)
    if name == CHECKS_FILE:
        parse_checks(file.read())
    elif name.endswith(SUFFIX):
        _check_tensors(name, file)
    elif name.endswith((SUFFIX + INDEX_SUFFIX, ".bin" + INDEX_SUFFIX)):
        _check_index(name, file.read(HEADER_BYTES_MAX), names)


def _check_tensors(name: str, file: BinaryIO) -> None:
    head, size = file.read(9), file.seek(0, io.SEEK_END)
    first = 8 + int.from_bytes(head[:8], "little")
    if first > 8 + HEADER_BYTES_MAX or head[8:] not in (b"", b"{"):
        log.warning("%r is no .safetensors file, but is published", name)  # it may be encrypted
        return
    if size < first:
        raise BadRequest(f"{name!r} ends within its header: {_WHOLE_AGAIN}")
    file.seek(8)
    try:
        places = tensor_places(file.read(first - 8))
    except BadRequest as error:
        raise BadRequest(f"{name!r} has a damaged header: {_WHOLE_AGAIN}") from error
    for tensor, place in places.items():
        if not place.is_within(size - first):
            raise BadRequest(f"{name!r} lacks bytes of the tensor {tensor!r}: {_WHOLE_AGAIN}")


def _check_index(name: str, index: bytes, names: Collection[str]) -> None:
    try:
        shards = {str(PurePosixPath(name).parent / shard) for shard in shard_names(index)}
    except BadRequest:
        log.warning("%r is no index of shards, but is published", name)
        return
    missing = sorted(shards.difference(names))
    if len(missing) == len(shards) and any(each.endswith(SUFFIX) for each in names):
        # Downloads from a hub often leave out the weights in a second format, but not their index.
        log.warning("none of the files that %r names is published", name)
    elif missing:
        raise BadRequest(f"{name!r} names {missing[0]!r}, which is missing: add it")


def _check_numbered_shards(names: Iterable[str]) -> None:
    found = Counter(shard.groups() for shard in map(_SHARD.fullmatch, names) if shard)
    for (stem, total, suffix), count in found.items():
        if count < int(total):
            shards = f"{stem}-*-of-{total}{suffix}"
            raise BadRequest(f"there are only {count} of the files {shards!r}: add the others")
