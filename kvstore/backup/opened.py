"""A backup as a store that one can read: every method of the client works, except those that write.

The client's flows ask a node. Here the answers come from the files of the backup: a slot is read as
a whole when one of its keys is needed, and the last slots stay in memory.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from functools import cache, lru_cache
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec
from isal.isal_zlib import crc32

from kvstore.backup.contents import (
    CRC_BYTES,
    checked_pieces,
    read_backup,
    read_slot,
    sums_of_parts,
    value_file_name,
)
from kvstore.backup.folder import open_folder
from kvstore.client import Client, ClientCore
from kvstore.client.lowlevel import IN_PROCESS, TIMEOUT_SECONDS_DEFAULT, check_seconds
from kvstore.cluster.large_values import (
    PART_BYTES,
    PARTS,
    Manifest,
    encode,
    is_hidden,
    manifest_of,
    upload_of,
)
from kvstore.cluster.operations import Absent, Code, Failed, Found, Get, Page, Scan
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.records import (
    MANIFEST_FORMAT,
    VERSION_BYTES,
    decode_record,
    encode_record,
    is_expired,
)
from kvstore.errors import BadRequest, CorruptValue
from kvstore.values import pack_value
from kvstore.wire.protocol import Request, Response, RouteNode, RouteQuery, Routes

if TYPE_CHECKING:
    from kvstore.backup.contents import Backup, PartSums, Row
    from kvstore.backup.folder import BackupFolder
    from kvstore.client.lowlevel import Reply, Send
    from kvstore.cluster.operations import Operation, Result

SLOTS_IN_MEMORY: Final = 64
BYTES_IN_MEMORY: Final = 256 << 20
"""Fewer slots stay in memory if they are larger than this together."""

_READ_ONLY: Final = Failed(
    Code.BAD_REQUEST,
    "this is a backup, which can only be read (kvstore restore copies it)",
)
_KEY: Final = itemgetter(0)


def open_backup(place: str, *, name: str = "", timeout: float | None = None) -> Client:
    """Open a backup for reading.

    Args:
        place: The folder, or ``kv://HOST/PREFIX``.
        name: Which backup of the folder; the newest without a name.
        timeout: Seconds for calls that name none.

    Raises:
        SetupError: there is no complete backup.
    """
    seconds = check_seconds(timeout, TIMEOUT_SECONDS_DEFAULT, "timeout")
    folder = open_folder(place)
    transport = BackupTransport(folder, read_backup(folder, name))
    return Client(ClientCore([IN_PROCESS], token_aware=False), transport, timeout=seconds)


class BackupTransport:
    """A `kvstore.client.exchange.Transport` to a backup.

    Args:
        folder: Where the backup is; closed with the client.
        backup: The backup.
    """

    def __init__(self, folder: BackupFolder, backup: Backup) -> None:
        self._folder = folder
        self._backup = backup
        self._taken_ms = int(backup.taken_at.timestamp() * 1_000)
        fitting = BYTES_IN_MEMORY * backup.slot_count // max(backup.bytes, 1)
        self._rows = lru_cache(max(1, min(fitting, SLOTS_IN_MEMORY)))(self._read_slot)
        self._sums = cache(self._read_sums)

    def exchange(self, sends: list[Send], deadline: float) -> list[Reply]:
        """See `kvstore.client.exchange.Transport`."""
        return [self._answer(send.frame) for send in sends]

    def links(self) -> Any:
        """Refuse a watch.

        Raises:
            BadRequest: always.
        """
        raise BadRequest("a backup never changes, so there is nothing to watch")

    def close(self) -> None:
        """See `kvstore.client.exchange.Transport`."""
        self._folder.close()

    def _answer(self, frame: Any) -> Reply:
        if isinstance(frame, Request):
            return Response(frame.id, [self._result(op) for op in frame.ops], {})
        assert isinstance(frame, RouteQuery), "a client asks for nothing else"
        backup, count = self._backup, self._backup.slot_count
        node = RouteNode(1, "backup", IN_PROCESS, "", "", "alive")
        about = frame.id, backup.cluster_id, backup.cluster, 1, count, [node]
        return Routes(*about, bytes(2 * count), bytes(VERSION_BYTES * count))

    def _result(self, op: Operation) -> Result:
        try:
            match op:
                case Get(key=key) if key.startswith(PARTS):
                    return self._part(key)
                case Get(key=key) if not is_hidden(key):
                    rows = self._rows(slot_of(key, self._backup.slot_count))
                    at = bisect_right(rows, key, key=_KEY) - 1
                    return Found(rows[at][1]) if at >= 0 and rows[at][0] == key else Absent()
                case Get():
                    return Absent()
                case Scan():
                    return self._page(op)
                case _:
                    return _READ_ONLY
        except CorruptValue as error:
            return Failed(Code.CORRUPT, str(error))

    def _page(self, scan: Scan) -> Page:
        rows = self._rows(scan.slot)
        begin, stop = scan.bounds()
        end = bisect_right(rows, scan.prefix, key=lambda row: row[0][: len(scan.prefix)])
        if stop:
            end = bisect_left(rows, stop, hi=end, key=_KEY)
        places = range(bisect_left(rows, begin, key=_KEY), end)
        some = [rows[at] for at in (places[::-1] if scan.reverse else places)[: scan.keys_max]]
        records = [record for _, record in some] if scan.values else []
        return Page([key for key, _ in some], records, len(places) > len(some))

    def _read_slot(self, slot: int) -> list[Row]:
        """Return the records of a slot that had not expired at the time of the backup."""
        if slot in self._backup.missing:
            raise CorruptValue(f"{self._backup.name} is partial, and lacks the slot of this key")
        file = self._backup.slots[slot]
        if file is None:
            return []
        return [
            (key, _in_whole_parts(record))
            for key, record in read_slot(self._folder, file.name)
            if not is_expired(record, self._taken_ms)
        ]

    def _part(self, key: bytes) -> Result:
        name = value_file_name(upload_of(key))
        number = int(key.rpartition(b".")[2], 16)
        try:
            with self._folder.open(name) as file:
                file.seek(number * PART_BYTES)
                content = file.read(PART_BYTES)
        except OSError as error:
            raise CorruptValue(f"the file {name} of the backup cannot be read: {error}") from None
        sums, end = self._sums(name), CRC_BYTES * (number + 1)
        before = int.from_bytes(sums[end - 2 * CRC_BYTES : end - CRC_BYTES], "big")
        if crc32(content, before) != int.from_bytes(sums[end - CRC_BYTES : end], "big"):
            raise CorruptValue(f"the file {name} of the backup is damaged")
        return Found(encode_record(bytes(VERSION_BYTES), msgspec.Raw(pack_value(content))))

    def _read_sums(self, name: str) -> PartSums:
        """Return the checksums of a file; if an earlier release wrote it, read it as a whole."""
        if name in self._backup.parts:
            return self._backup.parts[name]
        sums = bytearray()
        pieces = checked_pieces(self._folder, name, self._backup.checksums[name])
        deque(sums_of_parts(pieces, sums), maxlen=0)
        return bytes(sums)


def _in_whole_parts(record: bytes) -> bytes:
    """Let the manifest of a value that was appended to name its file, which has no pieces."""
    manifest = manifest_of(record)
    if manifest is None or manifest.appended is None:
        return record
    version, _, content_type, expires_at_ms = decode_record(record, MANIFEST_FORMAT)
    whole = encode(Manifest(manifest.content_id, manifest.size, manifest.part_bytes))
    return encode_record(version, whole, content_type, expires_at_ms, MANIFEST_FORMAT)
