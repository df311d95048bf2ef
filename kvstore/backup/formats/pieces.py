"""Format 2: a slot is stored as pieces, which are named by their digest, and an index of them.

A piece has the records of a range of keys, about 2 MiB. Where it ends depends on the hash of a key
(content-defined chunking, as in restic and borg). So after keys were added or deleted, the pieces
further on end at the same keys as before, have the same digests, and need not be stored again.

Readers rely only on the index, so the sizes here may change without a new format.
"""

from collections.abc import Mapping
from hashlib import sha256
from typing import Final

import msgspec
from mmh3 import mmh3_32_uintdigest

from kvstore.backup.folders.names import INDEXES, PIECES
from kvstore.backup.folders.protocol import BackupFolder
from kvstore.backup.formats.encoding import (
    Row,
    compress,
    decode_rows,
    decompress,
    encode_rows,
    reading,
)
from kvstore.errors import CorruptValue

PIECE_BYTES_MIN: Final = 1 << 20
"""Smaller pieces would mean more files, and each file costs a sync or a request to a bucket."""

PIECE_BYTES_MEAN: Final = 2 << 20
PIECE_BYTES_MAX: Final = 4 << 20
"""A piece ends with the record that reaches this size, whatever the hash of its key is."""

_ROW_BYTES: Final = 32
"""Added to the size of each record. Tiny records need several times their size in memory."""

_SEED: Final = 0x70696563
"""Makes the hash independent of the one that has put all these keys into the same slot."""


class Cutter:
    """Splits a slot's records into pieces of about 2 MiB, by content-defined chunking.

    The boundaries do not depend on how many records each call of `add` gets.
    """

    def __init__(self) -> None:
        self.rest: list[Row] = []
        """The records after the last cut. At the end of the slot they are its last piece."""
        self._size = 0

    def add(self, page: list[Row]) -> list[list[Row]]:
        """Add a slot's next records, in key order, and return any pieces that they complete.

        A piece is a run of consecutive records, about 2 MiB, that a backup stores as one file.
        """
        # Beyond the minimum size, each byte ends the piece with the same probability.
        hashes_per_byte = (1 << 32) // (PIECE_BYTES_MEAN - PIECE_BYTES_MIN)
        pieces = []
        size = self._size
        begin = 0
        for end, (key, record) in enumerate(page, 1):
            length = len(key) + len(record) + _ROW_BYTES
            size += length
            if size >= PIECE_BYTES_MIN and (
                size >= PIECE_BYTES_MAX or mmh3_32_uintdigest(key, _SEED) < length * hashes_per_byte
            ):
                pieces.append(self.rest + page[begin:end])
                self.rest = []
                size = 0
                begin = end
        self.rest += page[begin:]
        self._size = size
        return pieces


class StoredPiece(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An entry in a slot's index: refers to the file with one range of the slot's records.

    ``digest`` is the SHA-256 of the file's content before compression. ``stored_bytes`` is the size
    of the file, or None in an index of an earlier release.
    """

    first_key: bytes
    digest: bytes
    stored_bytes: int | None = None

    @property
    def name(self) -> str:
        """The name of the backup file that holds this piece (a run of a slot's records)."""
        return PIECES + self.digest.hex()

    def read(self, folder: BackupFolder) -> list[Row]:
        """Read this piece's backup file, and return its (key, record) pairs in key order."""
        with reading(self.name):
            return decode_rows(self.content(folder))

    def content(self, folder: BackupFolder) -> bytes:
        """Read, decompress and verify the backup file of this piece (a run of a slot's records).

        Return the records, still encoded.

        Raises:
            CorruptValue: the file is damaged or missing.
        """
        with reading(self.name):
            content = decompress(folder.read(self.name))
        if sha256(content).digest() != self.digest:
            raise CorruptValue(f"the file {self.name} of the backup is damaged")
        return content


_decode_index = msgspec.msgpack.Decoder(tuple[str, list[StoredPiece]]).decode


def is_index(name: str) -> bool:
    """Return whether a slot's backup file is an index of other files (backup format 2).

    Otherwise the file itself has all records of the slot (backup format 1).
    """
    return name.startswith(INDEXES)


def read_index(folder: BackupFolder, name: str) -> list[StoredPiece]:
    """Read a slot's index file, and return its entries in key order.

    Raises:
        CorruptValue: the index is damaged or missing.
    """
    with reading(name):
        written_as, pieces = _decode_index(decompress(folder.read(name)))
    if written_as != name:
        raise CorruptValue(f"the file {name} of the backup is not the one that was written")
    return pieces


class PieceWriter:
    """Writes a slot in backup format 2: a file for each range of records, and an index file.

    Args:
        folder: Where the backup is.
        name: The name of the index file, which lists the other files.
        existing: The files that the folder already has (`BackupFolder.sizes`).
    """

    def __init__(self, folder: BackupFolder, name: str, existing: Mapping[str, int | None]) -> None:
        self._folder = folder
        self._name = name
        self._existing = existing
        self._pieces: list[StoredPiece] = []

    def add(self, rows: list[Row]) -> None:
        """Write ``rows`` as one backup file, unless the folder already has that file."""
        content = encode_rows(rows)
        stored = compress(content)
        piece = StoredPiece(rows[0][0], sha256(content).digest(), len(stored))
        self._pieces.append(piece)
        if not (piece.name in self._existing and self._is_intact(piece)):
            self._folder.write(piece.name, [stored])

    def _is_intact(self, piece: StoredPiece) -> bool:
        """Check a file before it is reused, or all later backups would inherit its damage."""
        if self._folder.reads_are_billed:
            return self._existing[piece.name] == piece.stored_bytes
        try:
            piece.content(self._folder)
        except CorruptValue:
            return False
        return True

    def finish(self) -> list[str]:
        """Write the index file that lists the slot's backup files.

        Return the name of the index file, followed by the names of the files that it lists.
        """
        index = msgspec.msgpack.encode((self._name, self._pieces))
        self._folder.write(self._name, [compress(index)])
        return [self._name, *(piece.name for piece in self._pieces)]
