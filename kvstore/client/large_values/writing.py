"""Storing a value that arrives piece by piece.

The pieces are collected until they fill a few parts, so memory is bounded whatever the size of the
value. A value that fits into one record is stored by an ordinary put. So it makes no difference
whether a program writes a file or passes the same bytes to `put`.
"""

import hashlib
import io
import os
import sys
from collections.abc import AsyncIterable, Iterator
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from kvstore.client import flows
from kvstore.client.core import ClientCore
from kvstore.client.exchange import Flow
from kvstore.client.flows import UNCONDITIONAL
from kvstore.client.large_values.uploads import ABANDON_S, Upload
from kvstore.client.outcomes import Key, shown
from kvstore.cluster.large_values import PART_BYTES
from kvstore.errors import BadRequest, Unavailable

PIECE_BYTES: Final = 1_048_576
"""Size of each read from a source file."""

_NO_STREAMS: Final = frozenset((dict, list, str, bytes, int, float, bool, type(None), datetime))


class Writing:
    """A streaming writer for one value: buffers bytes, and uploads them in parts if needed.

    Args:
        core: The client's sans-I/O core, which executes the requests.
        key: The key to store the value under.
        ttl: As for `Client.put`.
        if_version: As for `Client.put`. For a large value, the condition is checked both before and
            after the upload.
        if_absent: As for `Client.put`, and checked like `if_version`.
        content_type: As for `Client.put`.
        sha256: True stores the SHA-256 with the value, if the value is over 1 MiB. A string also
            does that, and gives the expected SHA-256 in hex, which is verified before the value
            becomes visible.
        size: The size of the value in bytes, if it is known. A value that is too large is then
            refused before it is uploaded.
    """

    def __init__(
        self,
        core: ClientCore,
        key: Key,
        *,
        ttl: flows.Ttl = None,
        if_version: str = UNCONDITIONAL,
        if_absent: bool = False,
        content_type: str = "",
        sha256: bool | str = False,
        size: int = 0,
    ) -> None:
        self.size = 0
        """Bytes that were written so far."""
        self._core = core
        self._key = key
        self._options: dict[str, Any] = {
            "ttl": ttl,
            "if_version": if_version,
            "if_absent": if_absent,
            "content_type": content_type,
        }
        self._expected_size = size
        self._new = flows.upload_for(core, key, **self._options)
        self._upload: Upload | None = None
        self._parts = [bytearray()]
        """The parts that are not stored yet. All but the last one are full."""
        self._digest = hashlib.sha256() if sha256 else None
        self._expected_digest = sha256.lower() if isinstance(sha256, str) else ""
        self._handled_before = sys.exception()
        self._has_gap = False
        """Whether storing some accepted bytes has failed, so that the value would be incomplete."""

    def write(self, data: Any, timeout_s: float) -> Flow[None]:
        """Add bytes to the value. They are buffered, and uploaded once enough parts are full.

        Raises:
            BadRequest: `data` is not a bytes-like object.
        """
        try:
            view = memoryview(data)
        except TypeError:
            raise BadRequest(
                f"put of {shown(self._key)}: the data must be bytes, not {type(data).__name__};"
                " open files in binary mode; nothing was written"
            ) from None
        if not view.c_contiguous:
            view = memoryview(view.tobytes())
        if self._digest is not None:
            self._digest.update(view)
        self.size += view.nbytes
        rest = view.cast("B") if view.nbytes else b""
        while len(rest) > (room := PART_BYTES - len(self._parts[-1])):
            self._parts[-1] += rest[:room]
            rest = rest[room:]
            if len(self._parts) >= self._new.window_parts:
                yield from self._store(timeout_s)
                self._parts = []
            self._parts.append(bytearray())
        self._parts[-1] += rest

    def failure(self) -> BaseException | None:
        """Return the exception that the caller is currently handling (`sys.exception`), or None.

        Call this when the value's file is closed. An exception means that the writing may have been
        interrupted, so the value must not be stored. This method adds a note to the exception,
        saying that the key keeps its old value.

        An exception that was already being handled when this writer was created is ignored.
        """
        handled = sys.exception()
        if handled is None or handled is self._handled_before:
            return None
        handled.add_note(
            f"The key {shown(self._key)} was left as it was: its file was closed while this"
            " exception was being handled, so it may be incomplete."
        )
        return handled

    @property
    def token(self) -> str:
        """A token with which any process can resume the upload; empty before the upload begins."""
        return "" if self._upload is None else self._upload.token

    def resume(self, token: str, timeout_s: float) -> Flow[None]:
        """Resume an upload from its resume token, or start from the beginning if it has expired.

        Afterwards, `size` is the offset from which the caller must write.
        """
        deadline = self._core.now() + timeout_s
        if (yield from self._new.resume(token, deadline, self._expected_size)):
            self._upload = self._new
            self.size = self._new.size
            yield from self._hash_stored_parts(timeout_s)

    def _hash_stored_parts(self, timeout_s: float) -> Flow[None]:
        """Rebuild the SHA-256 state of a resumed upload, by reading its stored parts."""
        if self._digest is None:
            return
        count = 0
        while parts := (yield from self._new.stored(count, self._core.now() + timeout_s)):
            for part in parts:
                self._digest.update(part)
            count += len(parts)

    def finish(self, timeout_s: float) -> Flow[str]:
        """Store the written bytes as the value of the key, and return the new version.

        Raises:
            BadRequest: the bytes do not have the SHA-256 that the constructor was given.
        """
        now = self._core.now
        digest = b"" if self._digest is None else self._digest.digest()
        if self._expected_digest and digest and digest.hex() != self._expected_digest:
            raise BadRequest(
                f"put of {shown(self._key)}: the bytes have the SHA-256 {digest.hex()} instead of "
                f"{self._expected_digest:.80}; nothing was written"
            )
        if self._upload is None and len(self._parts) == 1:
            data = bytes(self._parts[0])
            return (
                yield from flows.put(
                    self._core, now() + timeout_s, self._key, data, **self._options
                )
            )
        yield from self._store(timeout_s)
        assert self._upload is not None
        return (yield from self._upload.publish(now() + timeout_s, digest))

    def abandon(self, timeout_s: float) -> Flow[None]:
        """Abort the upload, so that the nodes delete the parts stored so far."""
        if self._upload is not None:
            seconds = min(timeout_s, ABANDON_S)
            yield from self._upload.abandon(self._core.now() + seconds)

    def _store(self, timeout_s: float) -> Flow[None]:
        """Upload the buffered parts. The first call begins the upload."""
        now = self._core.now
        if self._has_gap:
            raise Unavailable(
                f"put of {shown(self._key)}: an earlier write to this file failed, so it cannot be"
                " completed; nothing was written"
            )
        self._has_gap = True
        if self._upload is None:
            self._upload = self._new
            yield from self._upload.begin(now() + timeout_s, self._expected_size)
        if self._parts[0]:  # else the upload was resumed at its end
            yield from self._upload.store(self._parts, now() + timeout_s)
        self._has_gap = False


def is_stream(value: Any) -> bool:
    """Whether a value is an open file or an iterator of bytes."""
    return type(value) not in _NO_STREAMS and (
        callable(getattr(value, "read", None)) or isinstance(value, Iterator | AsyncIterable)
    )


def size_of(value: Any) -> int:
    """Return how many bytes are left in an ordinary open file; 0 if that is not known."""
    if isinstance(value, io.BufferedReader | io.BufferedRandom | io.FileIO):
        with suppress(OSError):  # no regular file, for example a pipe
            return max(0, os.fstat(value.fileno()).st_size - value.tell())
    return 0


def stream_of(value: Any) -> Iterator[Any] | AsyncIterable[Any]:
    """Return an iterator over the chunks of bytes in `value`.

    `value` is an open file, which is read in chunks, or an iterator, which is returned unchanged.
    """
    read = getattr(value, "read", None)
    if callable(read):
        return iter(lambda: read(PIECE_BYTES) or None, None)
    assert isinstance(value, Iterator | AsyncIterable), "the caller asks `is_stream`"
    return value
