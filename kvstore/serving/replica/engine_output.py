"""Finds the cause of a failed start in an engine's output, in bounded memory.

Most engines give the cause at the end of stderr. vLLM loads the model in child processes, and ends
with "See root cause above". Each failing child first prints a heading and its traceback::

    stdout  (Worker pid=8) ERROR 01-01 00:00:00 [...] WorkerProc failed to start.
    stdout  (EngineCore pid=7) ERROR 01-01 00:00:00 [...] EngineCore failed to start.
    stderr  Process EngineCore:

The cause is the exception under the first heading. Earlier tracebacks may be harmless, and later
ones are consequences. A worker's exception appears only in the log, which is on stdout by default.
"""

import re
from enum import Enum, auto
from typing import Final

_LINE_BYTES_MAX: Final = 2_000
_TEXT_CHARS_MAX: Final = 600

_COLOUR: Final = re.compile(r"\x1b\[[\d;]*m")
_LOG_PREFIX: Final = re.compile(r".*?[A-Z] [\d-]+ [\d:]+ \[\S+:\d+\] ?|\([^()]* pid=\d+\) ?")
_HEADING: Final = re.compile(r"(WorkerProc|EngineCore) failed to start\.|Process EngineCore\w*:")
_EXCEPTION: Final = re.compile(r"(\w*(Error|Exception)|(\w+\.)+_?[A-Z]\w*)(:|$)")
_CHAINED: Final = ("During handling of the above exception", "The above exception was the direct")
_REFERRAL: Final = re.compile("See root cause above|See stack trace for root cause")


class _Stage(Enum):
    """The position in a stream, relative to the traceback under the first heading."""

    BEFORE = auto()
    FRAMES = auto()
    MESSAGE = auto()
    AFTER = auto()


class OutputSummary:
    """What one output stream of an engine says about a failure.

    Attributes:
        ending: The last line, or the whole message if the stream ends with an exception.
        referral: vLLM's last exception that only refers to earlier output.
        last_exception: The last exception of any other kind.
        cause: The exception under the first heading; of chained exceptions, the last one.
    """

    def __init__(self) -> None:
        self.ending = ""
        self.referral = ""
        self.last_exception = ""
        self.cause = ""
        self._stage = _Stage.BEFORE
        self._unfinished_line = b""

    def feed(self, data: bytes) -> None:
        """Read the next bytes of the stream. A line counts once it has ended."""
        *lines, rest = (self._unfinished_line + data).replace(b"\r", b"\n").split(b"\n")
        self._unfinished_line = rest[:_LINE_BYTES_MAX]
        for line in lines:
            text = _COLOUR.sub("", line[:_LINE_BYTES_MAX].decode(errors="replace"))
            if prefix := _LOG_PREFIX.match(text):
                text = text[prefix.end() :]
            if text.strip():
                self._read_line(text.rstrip())

    def _read_line(self, line: str) -> None:
        continues_exception = line[0].isspace() and self.ending == self.last_exception
        if continues_exception:
            line = f"{self.last_exception} {line.lstrip()}"
        line = line[:_TEXT_CHARS_MAX]
        self.ending = line
        if _REFERRAL.search(line) and _EXCEPTION.match(line):
            self.referral = line
            self._stage = _Stage.AFTER
        elif _EXCEPTION.match(line):
            self.last_exception = line
            if self._stage in (_Stage.FRAMES, _Stage.MESSAGE):
                self.cause = line
                self._stage = _Stage.MESSAGE
        elif self._stage is _Stage.BEFORE and _HEADING.match(line):
            self._stage = _Stage.FRAMES
        elif self._stage is _Stage.MESSAGE:
            if line.startswith(_CHAINED):
                self._stage = _Stage.FRAMES
            elif line.startswith("Traceback"):
                self._stage = _Stage.AFTER


def failure_cause(stdout: OutputSummary, stderr: OutputSummary) -> str:
    """Return one line that says why an engine has exited; empty if its output does not say."""
    text = stdout.cause or stderr.cause
    if not text:
        # A child that was killed prints nothing, but the referral may have its exit status.
        text = stderr.referral or stderr.ending
        logged = stderr.last_exception
        if stderr.referral:
            logged = stdout.last_exception or logged
        if logged and logged != text:  # advice or a warning may follow the exception
            text += f"; last exception in the log: {logged}"
    return "".join(filter(str.isprintable, text)).strip()
