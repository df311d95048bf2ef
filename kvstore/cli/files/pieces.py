"""Large values in a dump: one row after another, each with a *piece* of the content.

A piece has the fields of an entry, and the ``offset`` of its bytes in the value, whose length is
``size``. The pieces of a value follow each other, so neither `dump` nor `load` holds more than a
few of them, and any program can put them together. If a value was replaced while `dump` read it,
the pieces of the new value begin again at offset 0.
"""

from collections.abc import Callable, Iterator
from typing import Any, Final, Protocol

from kvstore.cli.files.rows import BadRow, Piece, Row
from kvstore.cli.formats import entry_bytes, piece_bytes
from kvstore.client import Client, ValueReader, ValueWriter
from kvstore.client.lowlevel import cluster_time, datetime_of, run_flow
from kvstore.client.outcomes import Entry, Key, LargeValue, shown, text_key
from kvstore.errors import BadRequest, ValueReplaced, VersionConflict, WrongType

PIECE_BYTES: Final = 1_048_576


class Values(Protocol):
    """A source of large values: a client, or `files.salvage.StoppedNodes`."""

    def open(self, key: Key) -> ValueReader:
        """Open a large value as a file, like `kvstore.client.Client.open`."""

    def get_entry(self, key: Key) -> Entry | None:
        """Return a key's value with its metadata, or None, like `Client.get_entry`."""


def value_rows(
    values: Values,
    form: str,
    key: Key,
    entry: Entry,
    begin_again: Callable[[], None],
    done: int = 0,
) -> Iterator[bytes]:
    """Yield the rows that represent one large value in a dump file, one row for each chunk.

    If the value is overwritten while it is read, start again with the new value.

    Args:
        values: The source from which to read the value.
        form: The format of the dump file.
        key: The value's key.
        entry: The key's entry, whose value is a `LargeValue`.
        begin_again: Called if the value was replaced or deleted meanwhile, so that the caller can
            discard the rows that it has written for the old value.
        done: How many bytes of the value are already in the dump file.

    Raises:
        BadRequest: The format cannot hold the value.
    """
    found: Entry | None = entry
    while found is not None:
        if not isinstance(found.value, LargeValue):
            yield entry_bytes(form, key, found)
            return
        try:
            with values.open(key) as content:
                if done and content.entry.version != entry.version:
                    begin_again()
                    done = 0
                offset = content.seek(done)
                while piece := content.read(PIECE_BYTES):
                    yield piece_bytes(form, key, content.entry, offset, piece)
                    offset += len(piece)
            return
        except FileNotFoundError, ValueReplaced, WrongType:
            begin_again()
            done = 0
            found = values.get_entry(key)


class Assembly:
    """Stores the large values of a dump file, each of which is split over several rows (pieces).

    Args:
        client: The client of the cluster.
        if_absent: Whether to skip keys that already exist. If True, an interrupted upload starts
            again from the beginning, because `Client.open` cannot resume in its create-only mode.
    """

    def __init__(self, client: Client, *, if_absent: bool = False) -> None:
        self._client = client
        self._if_absent = if_absent
        self._key = b""
        """The key of the last piece."""
        self._file: ValueWriter | None = None
        """The writer of the value in progress. None if there is none, or the value is skipped."""
        self._last_row = 0
        self.kept = 0
        """Number of values skipped because their key exists."""
        self.expired = 0
        """Number of values skipped because they had already expired."""
        self.resume = ""
        """The resume token of the upload that an earlier run left unfinished."""

    @property
    def is_open(self) -> bool:
        """Whether the upload of a large value has started and is not finished yet."""
        return self._file is not None

    @property
    def token(self) -> str:
        """The resume token of the upload in progress, for a later run; empty if there is none."""
        return "" if self._file is None else self._file.token

    def add(self, piece: Piece) -> list[BadRow]:
        """Upload the next chunk of a large value. After its last chunk, the value becomes visible.

        Returns:
            One `BadRow` for each value that cannot be stored. This includes the previous value, if
            ``piece`` starts a new value while the previous one is incomplete.
        """
        bad: list[BadRow] = []
        if piece.offset == 0 or piece.key != self._key:
            bad = self.end(piece) + self._begin(piece)
        if self._file is not None:
            bad += self._write(self._file, piece)
        return bad

    def end(self, following: Row | Piece | None = None) -> list[BadRow]:
        """Abort the upload of the current large value, if one is in progress.

        Call this when no more pieces of that value will come, for example at the end of the dump
        file. If the upload is still in progress then, the value is incomplete.

        Args:
            following: The next row of the dump file, if any. If it has the same key, the value was
                overwritten while the dump was made, and this row has the newer value.

        Returns:
            One `BadRow` that reports the incomplete value. The list is empty if no upload was in
            progress, or if ``following`` has a newer value.
        """
        if self._file is None:
            return []
        self._file.abandon()
        self._file = None
        is_replaced = following is not None and following.key == self._key
        return [] if is_replaced else [_incomplete(self._last_row, self._key)]

    def _begin(self, piece: Piece) -> list[BadRow]:
        self._key = piece.key
        expiry = piece.expires_at
        if expiry is not None and expiry <= datetime_of(run_flow(self._client, cluster_time)):
            self.expired += 1
            return []
        token = self.resume
        self.resume = ""
        about: dict[str, Any] = {
            "ttl": piece.expires_at,
            "content_type": piece.content_type,
            "sha256": piece.sha256 or False,
            "size": piece.size,
        }
        key = text_key(piece.key)
        try:
            if self._if_absent:
                self._file = self._client.open(key, "xb", **about)
            else:
                self._file = self._client.open(key, "wb", resume=token, **about)
        except FileExistsError:
            self.kept += 1
        except BadRequest as error:
            return [BadRow(piece.number, str(error))]
        return []

    def _write(self, file: ValueWriter, piece: Piece) -> list[BadRow]:
        self._last_row = piece.number
        if piece.offset + len(piece.content) <= file.tell():  # stored by an earlier run
            return []
        if piece.offset != file.tell():
            return self.end()
        file.write(piece.content)
        if piece.ends_value:
            self._file = None
            try:
                file.close()
            except VersionConflict:  # another client has written the key meanwhile
                if not self._if_absent:
                    raise
                self.kept += 1
            except BadRequest as error:
                return [BadRow(piece.number, str(error))]
        return []


def _incomplete(number: int, key: bytes) -> BadRow:
    return BadRow(number, f"key {shown(text_key(key))}: a part of this large value is missing")
