"""Read the data of stopped nodes from their disks, without a cluster.

When a slot has lost the majority of its copies for good, the cluster stops serving it (rule 9):
nobody can tell whether a remaining copy has every acknowledged write. Most of the data is still
there, though. For each slot, this module reads the copy that a candidate for primary would prefer:
the one with the highest position, and a copy that was found damaged only if there is no other
(rule 18). If the disks are a quorum of the slot's config, that copy has every acknowledged write,
for the same reason for which a candidate with a quorum may serve.

No key is left out for its expiry time, because this machine's clock may be wrong. `kvstore load`
judges that by the time of its cluster (rule 50).

The parts of a large value never change, so any copy of a part will do.

Transactions across slots are whole (`committed_intents`) if every slot is read in full, and with
every acknowledged write. A copy that is behind may lack even the intent, so each other slot is
reported (rule 30).
"""

import errno
import io
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, suppress
from typing import Any, Final, Self

import click

from kvstore.cli.files.committed_intents import CommittedIntents
from kvstore.cli.files.disks import Copy, copies_by_slot, open_disks
from kvstore.client.large_values.files import ValueReader
from kvstore.client.outcomes import Entry, Key, entry_of, shown, text_key, value_of
from kvstore.client.scanning import ScanPage
from kvstore.client.scanning.walk import checked_prefix, page_of
from kvstore.cluster.large_values import Manifest, manifest_of
from kvstore.cluster.limits import SCAN_PAGE_BYTES_MAX
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import RecordError
from kvstore.cluster.replication.quorum import is_quorum
from kvstore.common.units import counted
from kvstore.errors import CorruptValue
from kvstore.storage import keyspace
from kvstore.storage.engine import EngineError, Table, first_key_behind_damage
from kvstore.values.codec import check_key

SLOTS_SHOWN_MAX: Final = 5


class StoppedNodes:
    """Reads keys from the data directories of stopped nodes, with methods like a client's.

    Args:
        paths: The data directories. For a machine that ran `serve --processes`, the first process's
            directory is enough: the directories of the other processes are added.
        even_lost: Also use disks that have failed or are damaged, as far as they can be read.

    Raises:
        SetupError: A directory cannot be read, or belongs to another cluster.
    """

    def __init__(self, paths: Sequence[str], *, even_lost: bool) -> None:
        with ExitStack() as opened:
            disks = open_disks(paths, opened, even_lost=even_lost)
            self._copies = copies_by_slot(disks)
            self._intents = CommittedIntents()
            self._inexact: set[int] = set()
            """Slots that were partly unreadable, or were partly read from an older copy."""
            if any(disk.has_transaction_records for disk in disks):
                for slot in range(len(self._copies)):
                    self._read_transactions(slot)
            self._opened = opened.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._opened.close()

    def _read_transactions(self, slot: int) -> None:
        """Load a slot's pending transaction writes and transaction outcomes.

        They are read from the slot's most up-to-date copy. If that fails, print a warning.
        """
        if not self._copies[slot]:
            return
        best, *others = self._copies[slot]
        # Fall back only to an identical copy. A pending write in an older copy could overwrite a
        # write that was made after the transaction.
        for copy in [best, *filter(best.is_equal_to, others)]:
            with suppress(EngineError, RecordError):
                self._intents.add(slot, copy.transaction_rows())
                return
        self._inexact.add(slot)
        click.echo(
            f"kvstore: the unfinished transactions of slot {slot} on {best.disk.path} "
            "cannot be read",
            err=True,
        )

    def scan_page(
        self, prefix: Key = "", *, limit: int, cursor: str | None, partial: bool
    ) -> ScanPage:
        """Return a page like `Client.scan_page`, with keys of one slot only.

        ``errors`` also has an entry if a part of the slot cannot be read from any disk.
        """
        begin = checked_prefix(prefix)
        number, _, place = (cursor or "0:").partition(":")
        slot = int(number)
        following = f"{slot + 1}:" if slot + 1 < len(self._copies) else None
        keys: list[bytes] = []
        records: list[bytes] = []
        damage: dict[Key, CorruptValue] = {}
        size = 0
        start = max(begin, bytes.fromhex(place))
        try:
            for key, record in self._intents.apply(slot, self._records(slot, start), start):
                start = key
                if not key.startswith(begin):
                    break
                if len(keys) == limit or size > SCAN_PAGE_BYTES_MAX:
                    following = f"{slot}:{key.hex()}"
                    break
                keys.append(key)
                records.append(record)
                size += len(key) + len(record)
        except CorruptValue as error:
            failure = str(error)
            if (rest := self._key_behind_damage(slot, start)) is not None:
                following = f"{slot}:{rest.hex()}"
                failure += f"{' and' if start else ''} before the key {shown(text_key(rest))}"
            damage = {f"slot {slot}": CorruptValue(failure)}
        progress = (slot + 1) / len(self._copies)
        page = page_of(keys, records, following, progress, partial=partial)
        if page.errors or damage:
            self._inexact.add(slot)
        return page._replace(errors={**page.errors, **damage})

    def _records(self, slot: int, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        """Yield a slot's keys and records from the key ``start`` on.

        Read the best copy of the slot, according to `Copy.rank`: normally the most up-to-date
        undamaged one. After a read error, continue with the next best copy.

        Raises:
            CorruptValue: The last copy has a read error too.
        """
        failure = ""
        for copy in self._copies[slot]:
            if failure:
                click.echo(f"kvstore: {failure}; continuing with {copy.disk.path}", err=True)
                if not copy.is_equal_to(self._copies[slot][0]):
                    self._inexact.add(slot)
            begin = copy.prefix + start
            end = keyspace.prefix_end(copy.prefix)
            try:
                with closing(copy.disk.engine.cursor(Table.RECORDS, begin, end)) as cursor:
                    while (row := cursor.read()) is not None:
                        key = row[0][keyspace.PREFIX_BYTES :]
                        start = key + b"\0"
                        yield key, row[1]
                return
            except EngineError:
                failure = f"slot {slot} on {copy.disk.path} cannot be read"
                if start:
                    last = text_key(start.removesuffix(b"\0"))
                    failure += f" after the key {shown(last)}"
        if failure:
            raise CorruptValue(failure)

    def _key_behind_damage(self, slot: int, above: bytes) -> bytes | None:
        """Return the key at which to resume reading a slot after a damaged block on disk.

        This is the lowest key after ``above`` from which at least one copy of the slot is readable
        up to the slot's end. Return None if there is no such key.
        """
        found = [
            first_key_behind_damage(
                copy.disk.engine,
                Table.RECORDS,
                copy.prefix + above,
                keyspace.prefix_end(copy.prefix),
            )
            for copy in self._copies[slot]
        ]
        return min((key[keyspace.PREFIX_BYTES :] for key in found if key), default=None)

    def get_entry(self, key: Key) -> Entry | None:
        """Return a key's value with its metadata, or None if no disk has a readable record of it.

        If several disks have the key, undamaged copies of its slot are preferred, and among them
        the most up-to-date.
        """
        record = self._find(Table.RECORDS, check_key(key))
        return None if record is None else entry_of(record, key)

    def open(self, key: Key) -> ValueReader:
        """Open a large value as a file. Reading raises `CorruptValue` where all copies are damaged.

        Raises:
            FileNotFoundError: The key has no large value.
        """
        record = self._find(Table.RECORDS, check_key(key))
        manifest = manifest_of(record)
        if record is None or manifest is None:
            raise FileNotFoundError(errno.ENOENT, "There is no such large value", shown(key))
        return ValueReader(_Parts(self, key, manifest), entry_of(record, key))

    def part(self, key: Key, manifest: Manifest, number: int) -> bytes:
        """Return a part of a large value from any disk that has it.

        Raises:
            CorruptValue: No disk has the part.
        """
        part = b"".join(self._content(name, key) for name in manifest.keys_of(number))
        if len(part) != manifest.part_size(number):
            raise CorruptValue(f"key {shown(key)}: part {number} is on none of these disks")
        return part

    def _content(self, name: bytes, key: Key) -> bytes:
        """Return the chunk of a large value stored under ``name``; empty if no disk has it."""
        for record in self._records_of_key(Table.CONTENT, name):
            with suppress(CorruptValue):
                if type(found := value_of(record, key)) is bytes:
                    return found
        return b""

    def _find(self, table: Table, key: bytes) -> bytes | None:
        return next(self._records_of_key(table, key), None)

    def _records_of_key(self, table: Table, key: bytes) -> Iterator[bytes]:
        """Yield a key's record from each disk that has it, the most reliable copy first."""
        for copy in self._copies[slot_of(key, len(self._copies))]:
            with suppress(EngineError):
                record = copy.disk.engine.get(table, copy.prefix + key)
                if record is not None:
                    yield record

    def report_gaps(self) -> bool:
        """Print on stderr which data may be missing.

        Returns:
            Whether data is certainly missing, or a transaction may be incomplete.
        """
        missing = [slot for slot, copies in enumerate(self._copies) if not copies]
        if missing:
            whose = "its" if len(missing) == 1 else "their"
            click.echo(
                f"kvstore: {self._slots_are(len(missing))} on none of these disks; "
                f"{whose} keys are missing ({_listed(missing)})",
                err=True,
            )
        unsure = sum(not _is_complete(copies) for copies in self._copies if copies)
        if unsure:
            slots = counted(unsure, "slot", commas=False)
            whose = "its" if unsure == 1 else "their"
            click.echo(
                f"kvstore: {slots} may lack the last acknowledged writes, because these "
                f"disks do not hold a majority of {whose} copies",
                err=True,
            )
        incomplete = [
            (slot, copies[0].disk.path)
            for slot, copies in enumerate(self._copies)
            if copies and copies[0].lacks_records()
        ]
        for slot, path in incomplete[:SLOTS_SHOWN_MAX]:
            click.echo(
                f"kvstore: slot {slot} on {path} lacks records that were unreadable when its "
                "store was rebuilt; dump each disk separately to recover them from another copy",
                err=True,
            )
        may_split = self._report_split_transactions()
        return bool(missing or incomplete) or may_split

    def _slots_are(self, count: int) -> str:
        """Return the start of a sentence, such as "2 of 16 slots are"."""
        total = counted(len(self._copies), "slot", commas=False)
        return f"{count} of {total} {'is' if count == 1 else 'are'}"

    def _report_split_transactions(self) -> bool:
        """Warn if the dump may have only a part of a cross-slot transaction; return True if so."""
        unsure = [
            slot
            for slot, copies in enumerate(self._copies)
            if slot in self._inexact
            or not (copies and copies[0].disk.is_sound and _is_complete(copies))
        ]
        if unsure:
            whose = "its" if len(unsure) == 1 else "their"
            click.echo(
                "kvstore: the dump may have only a part of a transaction across slots, because "
                f"{self._slots_are(len(unsure))} missing, damaged, or read from "
                f"less than a majority of {whose} copies ({_listed(unsure)}). Add the directories "
                "of more nodes, or check the keys that your programs change together",
                err=True,
            )
        return bool(unsure)


class _Parts(io.RawIOBase):
    """A raw file that reads a large value's parts from the disks of stopped nodes."""

    def __init__(self, nodes: StoppedNodes, key: Key, manifest: Manifest) -> None:
        self._nodes = nodes
        self._key = key
        self._manifest = manifest
        self._at = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        """Move to a byte offset in the value, and return the new position."""
        origins = (0, self._at, self._manifest.size)  # for SEEK_SET, SEEK_CUR and SEEK_END
        self._at = offset + origins[whence]
        return self._at

    def readinto(self, buffer: Any, /) -> int:
        """Read bytes of a large value into ``buffer``, and return how many were read.

        The value is stored in chunks, and one call reads no further than the end of a chunk.
        """
        number, begin = divmod(self._at, self._manifest.part_bytes)
        if self._at >= self._manifest.size:
            return 0
        part = self._nodes.part(self._key, self._manifest, number)
        target = memoryview(buffer).cast("B")
        piece = part[begin : begin + len(target)]
        target[: len(piece)] = piece
        self._at += len(piece)
        return len(piece)


def _listed(slots: Sequence[int]) -> str:
    """Format the first few slot numbers for a message."""
    more = ", ..." if len(slots) > SLOTS_SHOWN_MAX else ""
    return f"slots {', '.join(map(str, slots[:SLOTS_SHOWN_MAX]))}{more}"


def _is_complete(copies: Sequence[Copy]) -> bool:
    """Return whether the intact copies of a slot form a quorum.

    If so, the most up-to-date one has every acknowledged write (rule 9 of `protocol.md`).
    """
    sure = {copy.disk.member for copy in copies if copy.is_whole and copy.disk.is_sound}
    return is_quorum(sure, copies[0].config)
