"""Checks that the files of a store are one whole state, before RocksDB opens them (rule 12).

RocksDB replays whichever write-ahead logs it finds, on whichever table files its MANIFEST lists,
and deletes the other files. A deleted log, a truncated MANIFEST or a log of another copy of the
store gives wrong values without an error. So these conditions are checked first:

1. Each log that `SYNCED` lists is readable up to its synced size, unless the MANIFEST says that its
   writes are in table files.
2. The MANIFEST lists every table. RocksDB would ignore the logged writes to the other tables.
3. Each log continues where the previous one ends. RocksDB numbers all writes consecutively.

A power cut may lose the end of a log, but only writes that were never synced. The writes after them
were not synced either, and are dropped too, so the store keeps a prefix of its writes.

The check only reads. Damage that RocksDB notices, such as a wrong checksum, is left to RocksDB.
"""

import re
from collections import deque
from pathlib import Path
from typing import Final, NamedTuple

from kvstore.storage.engine import EngineCorruption
from kvstore.storage.log_format import (
    LOG_NAME,
    content_of,
    fragments,
    is_intact,
    numbered_files,
    records,
    skip_padding,
)
from kvstore.storage.log_tail import torn_logs
from kvstore.storage.rocksdb_manifest import (
    MANIFEST_NAME,
    Manifest,
    current_manifest,
    read_manifest,
)
from kvstore.storage.synced_mark import log_number, synced_sizes
from kvstore.system.paths import exists

TABLE_NAME: Final = re.compile(r"([0-9]+)\.sst")
_OPTIONS_NAME: Final = re.compile(r"OPTIONS-([0-9]+)")


class _Gap(NamedTuple):
    """A log that does not continue the writes before it."""

    log: Path
    may_be_power_cut: bool
    """Whether an older log has lost its end, and no table file has a later write."""


def check_store(path: Path) -> dict[str, int]:
    """Check the files in a store's directory, which may be empty.

    Returns:
        The new length of each log that must be truncated after a power cut, by file name.

    Raises:
        EngineCorruption: writes are missing, or the files are from different states of the store.
        OSError: a file cannot be read.
    """
    logs = numbered_files(path, LOG_NAME)
    current = current_manifest(path)
    if current is None:
        if logs or numbered_files(path, TABLE_NAME):  # RocksDB might create an empty store
            raise EngineCorruption("CURRENT is missing, or does not name an existing MANIFEST")
        return {}
    manifest = read_manifest(current)
    synced = synced_sizes(path)
    for name, size in synced.items():
        if size and log_number(name) >= manifest.oldest_log:
            _check_synced(path / name, size, manifest)
    needed = [log for number, log in logs.items() if number >= manifest.oldest_log]
    lengths = torn_logs(needed, synced)
    if gap := _first_gap(needed, lengths, manifest):
        dropped = needed[needed.index(gap.log) :]
        _refuse_unless_power_cut(gap, manifest, any(synced.get(log.name) for log in dropped))
        lengths |= {log.name: 0 for log in dropped}
    if any(log.stat().st_size for log in needed):
        _check_tables(manifest)
    return lengths


def _check_synced(log: Path, synced: int, manifest: Manifest) -> None:
    """Raise `EngineCorruption` unless RocksDB can read the first ``synced`` bytes of a log."""
    if not exists(log):
        cause = f"{log.name} was deleted, or {manifest.file.name} is truncated or outdated"
    elif (size := log.stat().st_size) < synced:
        cause = f"{log.name} has {size} bytes, of which {synced} were synced"
    elif skip_padding(max((end for _, end in fragments(log)), default=0)) < synced:
        cause = f"{log.name} is damaged within the {synced} bytes that were synced"
    else:
        return
    raise EngineCorruption(f"synced writes are lost: {cause}")


def _check_tables(manifest: Manifest) -> None:
    """Raise `EngineCorruption` if a MANIFEST lacks a table.

    RocksDB adds a table to its file of options after it has synced the table to the MANIFEST.
    """
    for options in numbered_files(manifest.file.parent, _OPTIONS_NAME).values():
        if options.read_bytes().count(b"[CFOptions ") > manifest.table_count:
            raise EngineCorruption(
                f"{manifest.file.name} is truncated or outdated: it lacks tables that"
                f" {options.name} lists"
            )


def _first_gap(logs: list[Path], lengths: dict[str, int], manifest: Manifest) -> _Gap | None:
    """Return the first log that does not continue the writes before it, if there is one.

    Args:
        logs: The logs that RocksDB would replay, oldest first.
        lengths: The logs that will be truncated.
        manifest: The store's MANIFEST.
    """
    last_batch: list[bytes] = []
    for log in logs:
        first_batch = next(records(log), None)
        if first_batch is None or lengths.get(log.name) == 0:
            continue
        number = log_number(log.name)
        begin = _sequences(first_batch).start
        expected = _sequences(last_batch).stop if last_batch else manifest.last_sequence + 1
        is_oldest = log == logs[0]  # its first writes may be in table files already
        # Between two edits of the MANIFEST, RocksDB starts a log only if the last one has writes.
        is_foreign = not last_batch and number >= manifest.next_file
        is_outdated = number >= manifest.unflushed_log and begin <= manifest.last_sequence
        if is_foreign or is_outdated or (begin != expected and not is_oldest):
            may_be_power_cut = (
                not is_oldest
                and manifest.last_sequence < expected < begin
                and all(map(is_intact, last_batch + first_batch))
            )
            return _Gap(log, may_be_power_cut)
        if log != logs[-1]:
            last_batch = deque(records(log), maxlen=1).pop()
    return None


def _sequences(batch: list[bytes]) -> range:
    """Return the sequence numbers of a logged batch. Its header has the first, and their count."""
    content = content_of(batch)
    first = int.from_bytes(content[:8], "little")
    return range(first, first + int.from_bytes(content[8:12], "little"))


def _refuse_unless_power_cut(gap: _Gap, manifest: Manifest, is_synced: bool) -> None:
    """Raise `EngineCorruption` with the cause of a gap, unless a power cut explains it.

    ``is_synced`` says whether a write after the gap is known to have been synced.
    """
    *_, newest = numbered_files(manifest.file.parent, MANIFEST_NAME).values()
    if newest != manifest.file:  # each opening of a store starts a new MANIFEST
        raise EngineCorruption(
            f"it mixes two states of a store: {gap.log.name} and {newest.name} do not belong to"
            f" {manifest.file.name}. If you copied a store over this one, copy it into an empty"
            " directory instead"
        )
    if is_synced or not gap.may_be_power_cut:
        raise EngineCorruption(
            f"{gap.log.name} does not continue the writes before it: a log or {manifest.file.name}"
            " is damaged, a log was deleted, or a store was copied over this one"
        )
