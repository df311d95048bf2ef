"""Keep stored text from sending commands to a terminal.

Keys, values, names and errors may contain escape codes, which a terminal would execute. So while a
command runs, `guarded` stands in for stdout and stderr if they are terminals, and escapes control
characters in all that is written, whoever writes it. Pipes and files get the exact text.

Code that needs escape codes of its own, for colours or progress bars, writes to `unguarded`, and
must pass all other text through `escaped`. The log and `kvstore.cli.console` do that.
"""

import io
import re
import sys
from contextlib import ExitStack, contextmanager, redirect_stderr, redirect_stdout
from typing import IO, TYPE_CHECKING, Final, TextIO, cast

if TYPE_CHECKING:
    from collections.abc import Iterator

    from _typeshed import ReadableBuffer

_CONTROL: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f-\x9f]|\r(?!\n)")
"""Matches the control characters other than tabs and line ends."""


def escaped(text: str) -> str:
    r"""Write control characters as JSON does, so that JSON keeps its meaning.

    >>> print(escaped("a\x1b[2J\x9b"))
    a\u001b[2J\u009b
    """
    return _CONTROL.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


class _EscapingBuffer(io.BufferedIOBase):
    """Writes bytes to a text stream as escaped text. Each write must have whole characters."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def writable(self) -> bool:
        return True

    def isatty(self) -> bool:
        return True

    def write(self, data: ReadableBuffer, /) -> int:
        self._stream.write(escaped(str(data, "utf-8", "backslashreplace")))
        return memoryview(data).nbytes

    def flush(self) -> None:
        if not self._stream.closed:  # the garbage collector flushes once more
            self._stream.flush()


class _Guard(io.TextIOWrapper):
    """Stands in for a terminal. It has no file descriptor, by which a library could bypass it."""

    def __init__(self, stream: TextIO) -> None:
        buffer = cast("IO[bytes]", _EscapingBuffer(stream))
        super().__init__(buffer, "utf-8", "backslashreplace", newline="\n", write_through=True)
        self.terminal = unguarded(stream)


@contextmanager
def guarded() -> Iterator[None]:
    """Escape all that is written to `sys.stdout` and `sys.stderr`, if they are terminals."""
    with ExitStack() as stack:
        if sys.stdout.isatty():
            stack.enter_context(redirect_stdout(_Guard(sys.stdout)))
        if sys.stderr.isatty():
            stack.enter_context(redirect_stderr(_Guard(sys.stderr)))
        yield


def unguarded(stream: TextIO) -> TextIO:
    """Return the terminal behind `sys.stdout` or `sys.stderr`, or else the stream itself."""
    return getattr(stream, "terminal", stream)
