"""Checks the content of a revision: broken weights are refused, other faults get a warning.

A truncated ``.safetensors`` file is always broken. A *gap* is a file that the revision names but
lacks: a Git LFS pointer, or a missing shard. Folders often have gaps that no loader notices, such
as the index of a format that was not downloaded. So a gap is refused only if no complete weights
can be loaded in its place.
"""

import io
import logging
import re
from collections import defaultdict
from collections.abc import Iterator
from pathlib import PurePosixPath
from typing import BinaryIO, Final, NamedTuple

from kvstore.errors import BadRequest
from kvstore.models.checks import CHECKS_FILE, parse_checks
from kvstore.models.safetensors import (
    HEADER_BYTES_MAX,
    INDEX_SUFFIX,
    SUFFIX,
    shard_names,
    tensor_places,
)
from kvstore.models.snapshot import Snapshot
from kvstore.models.weights import has_weights_suffix

log = logging.getLogger(__name__)

_POINTER: Final = re.compile(rb"version https://git-lfs\.github\.com/spec/v1\r?\n")
_SHARD: Final = re.compile(r"(.+)-\d{5}-of-(\d{5})(\.safetensors|\.gguf|\.bin)")
_AUXILIARY: Final = re.compile(
    "optimizer|scheduler|(?<!up)scaler|rng_state|random_states|training_args"
    "|tokenizer|projector|mmproj"
)
"""Names of files that have the format of weights, but cannot take the place of a model."""

_ACCESSORY: Final = re.compile(r"adapter|\.(joblib|np[yz]|pickle|pkl)$")
"""Matches files such as adapters and pickles.

They can be a whole model, but cannot replace the missing weights of a neural network.
"""

_TRUNCATED_ADVICE: Final = "wait until it is saved, or fetch it again"


class _Gap(NamedTuple):
    """A missing file that was found while checking a model's files before publishing.

    It is either a shard of the weights, or the real file behind a Git LFS pointer.

    Attributes:
        name: The file that reveals the problem, such as the shard index or the LFS pointer.
        message: What is missing, and the remedy.
        useless: The files of the revision that cannot be loaded without the missing file.
    """

    name: str
    message: str
    useless: set[str]


def check_files(snapshot: Snapshot) -> None:
    """Check that a model's files are complete and undamaged before they are published.

    A missing shard, or a Git LFS pointer in place of a file, causes only a warning if the model has
    other complete weights to use instead. Minor faults, such as an invalid ``checks.jsonl``, always
    cause only a warning.

    Raises:
        BadRequest: a file is broken or missing. The message names the first such file, and the
            remedy.
    """
    try:
        gaps = _find_gaps(snapshot)
        useless = {name for gap in gaps for name in gap.useless}
        complete = {
            name
            for name in snapshot.weights - useless
            if snapshot.sizes[name] and not _AUXILIARY.search(PurePosixPath(name).name)
        }
        for gap in gaps:
            if not _has_substitute(gap, complete, snapshot):
                raise BadRequest(gap.message)
    except BadRequest as error:
        raise BadRequest(f"{error}. --no-check (check=False) publishes it as it is") from error
    for gap in gaps:
        log.warning("%s. It is published, because there are other weights", gap.message)


def _has_substitute(gap: _Gap, complete: set[str], snapshot: Snapshot) -> bool:
    """Return whether the model can be loaded without the missing file that `gap` describes.

    That requires a suitable alternative in `complete`, the names of the intact weights files.
    """
    others = [PurePosixPath(name) for name in complete if has_weights_suffix(name)]
    if not gap.useless:  # an index that is left over
        return bool(others)
    if not any(map(has_weights_suffix, gap.useless)):  # a pointer, such as that of a picture
        return bool(complete)
    path = PurePosixPath(gap.name)
    if not _ACCESSORY.search(path.name):
        others = [other for other in others if not _ACCESSORY.search(other.name)]
    folders = {other.parent for other in others}
    if str(path.with_name("config.json")) in snapshot.sizes:
        # This folder is a model, or a component of one. Another component is no substitute.
        return not folders.isdisjoint(path.parents)
    return bool(folders)


def _find_gaps(snapshot: Snapshot) -> list[_Gap]:
    """Check each file, and return the gaps: missing shards and Git LFS pointers.

    Raises:
        BadRequest: a ``.safetensors`` file is truncated or damaged.
    """
    pointers: set[str] = set()
    indexes: dict[str, set[str]] = {}
    for name in snapshot.sizes:
        with snapshot.open(name) as file:
            is_pointer = _POINTER.match(file.read(64))
            file.seek(0)
            if is_pointer:
                pointers.add(name)
            elif name == CHECKS_FILE:
                _check_prompts(file.read())
            elif name.endswith(SUFFIX):
                _check_tensors(name, file)
            elif name.endswith((SUFFIX + INDEX_SUFFIX, ".bin" + INDEX_SUFFIX)):
                indexes[name] = _shards_in(name, file.read(HEADER_BYTES_MAX))
    names = set(snapshot.sizes)
    numbered = _numbered_shards(names)
    gaps = list(_shard_gaps(names, indexes, numbered))
    for name in sorted(pointers):
        sets = [shards for shards in [*indexes.values(), *numbered.values()] if name in shards]
        message = f"{name!r} is a Git LFS pointer, not the file: run `git lfs pull`"
        gaps.append(_Gap(name, message, {name}.union(*sets)))
    return gaps


def _numbered_shards(names: set[str]) -> dict[tuple[str, ...], set[str]]:
    """Group file names like ``model-00001-of-00003.bin`` by stem, shard count and suffix."""
    groups = defaultdict(set)
    for name in sorted(names):
        if shard := _SHARD.fullmatch(name):
            groups[shard.groups()].add(name)
    return groups


def _shard_gaps(
    names: set[str], indexes: dict[str, set[str]], numbered: dict[tuple[str, ...], set[str]]
) -> Iterator[_Gap]:
    """Yield a `_Gap` (a report of missing files) for each incomplete set of weight shards.

    The expected shards come from an index file, or from file names like ``*-00001-of-00003``. If
    all files that an index lists exist, the count in their names is ignored, because model loaders
    follow the index.

    Args:
        names: The names of all files to publish.
        indexes: Maps the name of each index file to the names of the shards that it lists.
        numbered: The numbered file names, grouped by stem, shard count and suffix.
    """
    indexed = {shard for shards in indexes.values() if shards <= names for shard in shards}
    for name, shards in indexes.items():
        if shards and shards.isdisjoint(names):
            yield _Gap(name, f"none of the files that {name!r} names is there: add them", set())
        elif missing := shards - names:
            message = f"{name!r} names {min(missing)!r}, which is missing: add it"
            yield _Gap(name, message, (shards & names) - indexed)
    for (stem, total, suffix), shards in numbered.items():
        if len(shards) < int(total) and shards.isdisjoint(indexed):
            pattern = f"{stem}-*-of-{total}{suffix}"
            message = f"there are only {len(shards)} of the files {pattern!r}: add the others"
            yield _Gap(min(shards), message, shards)


def _shards_in(name: str, index: bytes) -> set[str]:
    try:
        return {str(PurePosixPath(name).parent / shard) for shard in shard_names(index)}
    except BadRequest:
        log.warning("%r is not an index of shards, but is published", name)
        return set()


def _check_prompts(data: bytes) -> None:
    try:
        parse_checks(data)
    except BadRequest as error:
        log.warning("%s. It is published, but `models serve` will refuse the revision", error)


def _check_tensors(name: str, file: BinaryIO) -> None:
    head = file.read(9)
    size = file.seek(0, io.SEEK_END)
    first = 8 + int.from_bytes(head[:8], "little")
    if first > 8 + HEADER_BYTES_MAX or head[8:] not in (b"", b"{"):
        log.warning("%r is no .safetensors file, but is published", name)  # it may be encrypted
        return
    if size < first:
        raise BadRequest(f"{name!r} ends within its header: {_TRUNCATED_ADVICE}")
    file.seek(8)
    try:
        places = tensor_places(file.read(first - 8))
    except BadRequest as error:
        raise BadRequest(f"{name!r} has a damaged header: {_TRUNCATED_ADVICE}") from error
    for tensor, place in places.items():
        if not place.is_within(size - first):
            raise BadRequest(f"{name!r} lacks bytes of the tensor {tensor!r}: {_TRUNCATED_ADVICE}")
