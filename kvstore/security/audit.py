"""The audit log: administrative changes and refused callers.

One JSON object a line, without values and without secrets. The file may be moved away at any time
(logrotate): the next line opens a new one. Only its owner may read a new file, and a file that
everybody may read is closed to others.

Callers that are refused repeatedly must not fill the disk. So one caller gets one line a minute for
each reason, and all callers together get `REFUSALS_MAX` lines a minute. The next line says how many
refusals were left out before it.
"""

import logging
import os
import time
from contextlib import suppress
from datetime import UTC, datetime
from logging.handlers import WatchedFileHandler
from pathlib import Path
from typing import Any, Final

import msgspec

from kvstore.common.log import get_logger
from kvstore.errors import SetupError
from kvstore.security.access import Access
from kvstore.system.files import HAS_OWNERS

log = get_logger(__name__)


REFUSALS_MAX: Final = 100
REFUSALS_S: Final = 60.0
"""Rate limit of the audit log: at most `REFUSALS_MAX` refusals are written in this time."""


class AuditLog:
    """Appends audit events to a file; does nothing if no file is configured.

    Args:
        file: Appended to; None for no audit log.
        node: The name of this node, in every line.

    Raises:
        SetupError: the file cannot be written.
    """

    def __init__(self, file: Path | None, node: str = "") -> None:
        self._node = node
        self._refused: set[tuple[str, str]] = set()
        """The refused names or addresses, each with the reason, since `_refused_since`."""
        self._refused_since = -REFUSALS_S
        self._suppressed = 0
        """Number of refusals that were left out since the last line."""
        self._logger = logging.Logger("kvstore.audit")
        if file is not None:
            try:
                self._logger.addHandler(_PrivateFile(file, encoding="utf-8"))
            except OSError as error:
                raise SetupError(f"cannot write the audit log {file}: {error.strerror}") from error

    def write(self, event: str, *, by: str, **details: str | int | bool) -> None:
        """Log an event; ``by`` is the caller's token name, certificate name, or address."""
        if self._logger.handlers:
            if event == "refused" and not self._should_log_refusal(by, str(details.get("why"))):
                self._suppressed += 1
                return
            if self._suppressed:
                details["refusals_missing"] = self._suppressed
                self._suppressed = 0
            at = datetime.now(UTC).isoformat(timespec="milliseconds")
            line = {"time": at, "node": self._node, "event": event, "by": by, **details}
            try:
                self._logger.info("%s", msgspec.json.encode(line).decode())
            except OSError as error:  # the node keeps running without its audit log, and logs that
                log.error("the audit log cannot be written", reason=error.strerror, missing=line)

    def refused_keys(self, caller: Access) -> None:
        """Log that a caller asked for keys outside its prefixes. The keys may be secrets."""
        self.write("refused", by=caller.name, why="outside its prefixes", address=caller.address)

    def _should_log_refusal(self, by: str, why: str) -> bool:
        """Return whether to log a refused request, and remember the refusal if so.

        In each period of `REFUSALS_S`, the same caller and reason are logged only once, and
        at most `REFUSALS_MAX` refusals are logged in total.
        """
        host, _, port = by.rpartition(":")
        caller = host if port.isdecimal() else by
        now = time.monotonic()
        if now - self._refused_since >= REFUSALS_S:
            self._refused_since = now
            self._refused.clear()
        if (caller, why) in self._refused or len(self._refused) >= REFUSALS_MAX:
            return False
        self._refused.add((caller, why))
        return True

    def close(self) -> None:
        """Close the file."""
        if self._suppressed:
            self.write("closed", by=self._node)
        for handler in self._logger.handlers:
            handler.close()


class _PrivateFile(WatchedFileHandler):
    def _open(self) -> Any:
        descriptor = os.open(self.baseFilename, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
        if HAS_OWNERS and os.fstat(descriptor).st_mode & 0o007:
            log.warning("other users could read the audit log", file=self.baseFilename)
            with suppress(PermissionError):  # it belongs to another user
                os.chmod(self.baseFilename, 0o600)
        return open(descriptor, self.mode, encoding=self.encoding, errors=self.errors)
