r"""Parses requests: each command is an array of bulk strings, or an inline command.

    *2\r\n$3\r\nGET\r\n$4\r\nname\r\n        the usual form
    GET name\r\n                             an inline command, as people type it

`hiredis` cannot be used here: it reserves memory for all strings that an array announces, and does
not parse inline commands.
"""

import re
from typing import Final

ARGUMENTS_MAX: Final = 1_048_576
"""Limit on the number of arguments of one command, the same as in Redis."""

REQUEST_BYTES_MAX: Final = 128 * 1_048_576
"""Limit on the size of one command with all its arguments."""

LINE_BYTES_MAX: Final = 65_536
"""Limit on an inline command, and on the header line of an array or a string."""

_COUNT: Final = re.compile(rb"\*(?:0|-?[1-9][0-9]{0,9})").fullmatch
_LENGTH: Final = re.compile(rb"\$(0|[1-9][0-9]{0,9})\r\n").match
_WORD: Final = re.compile(
    rb"""\s*+([^\s"']*)(?:"((?:[^"\\]|\\.)*)"|'((?:[^'\\]|\\.)*)')?(?=\s|$)""", re.DOTALL
)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_ESCAPED: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class ProtocolError(Exception):
    """The input is not valid RESP. The connection must be closed."""


class RequestReader:
    """An incremental parser of commands."""

    def __init__(self) -> None:
        self._data = b""
        self._at = 0
        """The offset in `_data` of the next command or string."""
        self._parts: list[bytes] = []
        """Received chunks that are not yet appended to `_data`."""
        self._parts_bytes = 0
        self._awaited_bytes = 0
        """Number of bytes that must still arrive to complete the current string."""
        self._arguments: list[bytes] = []
        self._missing = 0
        """Number of strings that the current command still needs."""
        self._length: int | None = None
        """The length of the next string, once that is known."""
        self._bytes = 0
        """The total length of the strings that the current command has announced."""

    @property
    def unread_bytes(self) -> int:
        """The buffered bytes of an incomplete command."""
        return len(self._data) - self._at + self._parts_bytes + sum(map(len, self._arguments))

    def feed(self, data: bytes) -> None:
        """Buffer received bytes."""
        self._parts.append(data)
        self._parts_bytes += len(data)

    def next(self) -> list[bytes] | None:
        """Return the next command with its arguments; None if it has not arrived.

        Raises:
            ProtocolError: the input is not valid RESP, or the command is too long.
        """
        if self._parts_bytes < self._awaited_bytes:
            return None
        if self._parts:
            self._data = b"".join([self._data[self._at :], *self._parts])
            self._at = 0
            self._parts = []
            self._parts_bytes = 0
            self._awaited_bytes = 0
        while not self._missing:
            line = self._line()
            if line is None:
                return None
            if not line.startswith(b"*"):
                words = split_words(line)
                if words and words[0].lower() in (b"post", b"host:"):  # a request of a browser
                    raise ProtocolError("this port speaks the Redis protocol, not HTTP")
                if words:
                    return words
                continue  # an empty line
            if not _COUNT(line) or int(line[1:]) > ARGUMENTS_MAX:
                raise ProtocolError("invalid multibulk length")
            self._missing = max(0, int(line[1:]))
            self._bytes = 0
        data = self._data
        at = self._at
        while self._missing:
            if self._length is None:
                head = _LENGTH(data, at)
                if head is None:
                    self._at = at
                    self._refuse_length()
                    return None
                self._length = int(head[1])
                at = head.end()
                self._bytes += self._length
                if self._bytes > REQUEST_BYTES_MAX:
                    raise ProtocolError("invalid bulk length")
            end = at + self._length
            if len(data) < end + 2:
                self._at = at
                self._awaited_bytes = end + 2 - len(data)
                return None
            self._arguments.append(data[at:end])
            at = end + 2
            self._length = None
            self._missing = self._missing - 1
        self._at = at
        arguments = self._arguments
        self._arguments = []
        return arguments

    def _refuse_length(self) -> None:
        """Raise `ProtocolError` if the next bulk string has an invalid ``$<length>`` header.

        Return normally if the header has merely not arrived in full yet.
        """
        line = self._line()
        if line is not None and line.startswith(b"$"):
            raise ProtocolError("invalid bulk length")
        if line is not None or self._data[self._at : self._at + 1] not in (b"", b"$"):
            found = (line or self._data[self._at : self._at + 1])[:1].decode("latin-1")
            raise ProtocolError(f"expected '$', got '{found}'")

    def _line(self) -> bytes | None:
        end = self._data.find(b"\n", self._at, self._at + LINE_BYTES_MAX)
        if end < 0:
            if len(self._data) - self._at >= LINE_BYTES_MAX:
                raise ProtocolError("too big inline request")
            return None
        line = self._data[self._at : end]
        self._at = end + 1
        return line.removesuffix(b"\r")


def split_words(line: bytes) -> list[bytes]:
    r"""Split an inline command as Redis does, with support for quotes.

    >>> split_words(rb'''SET "a b" 'it\'s' "\x41\n"''')
    [b'SET', b'a b', b"it's", b'A\n']

    Raises:
        ProtocolError: a quote is not closed.
    """
    words = []
    at = 0
    line = line.strip()
    while at < len(line):
        found = _WORD.match(line, at)
        if found is None:
            raise ProtocolError("unbalanced quotes in request")
        plain, double, single = found.groups(b"")
        words.append(plain + _ESCAPE.sub(_unescaped, double) + single.replace(rb"\'", b"'"))
        at = found.end()
    return words


def _unescaped(found: re.Match[bytes]) -> bytes:
    code, letter = found.groups()
    return bytes([int(code, 16)]) if code else _ESCAPED.get(letter, letter)
