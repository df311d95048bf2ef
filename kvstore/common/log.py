"""Logging: structured lines from structlog through the standard library's loggers.

Inside a user's program (`kvstore.open`) that program decides what happens to the lines, as with any
library; by default Python shows only warnings and errors. A node process calls `configure_logging`.
"""

import logging
import sys
from typing import Any, Final

from kvstore.common.terminal import escaped, unguarded

_LEVELS: Final = {"debug": logging.DEBUG, "info": logging.INFO}
"""Levels that are usually disabled. A call at a disabled level does not import structlog."""


class _LazyLogger:
    """A structlog logger that imports structlog when it first has a line to log.

    The import takes a quarter of the time of a script that opens a store, and most scripts log
    nothing.
    """

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)
        self._wrapped: Any = None

    def __getattr__(self, method: str) -> Any:
        if method.startswith("_"):  # as when a tool inspects the module
            raise AttributeError(method)
        if method in _LEVELS and not self._logger.isEnabledFor(_LEVELS[method]):
            return _ignore
        if self._wrapped is None:
            try:
                import structlog
            except ImportError, OSError:  # no file descriptor is free, or Python is ending
                write = getattr(self._logger, method)
                return lambda event, **fields: write({**fields, "event": event})
            self._wrapped = structlog.wrap_logger(
                self._logger,
                processors=[
                    structlog.stdlib.filter_by_level,
                    structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
                ],
                wrapper_class=structlog.stdlib.BoundLogger,
            )
        return getattr(self._wrapped, method)


def _ignore(*_arguments: object, **_fields: object) -> None:
    pass


def get_logger(name: str) -> Any:
    """Return a structlog logger that writes through the standard logger called `name`."""
    return _LazyLogger(name)


def _escape_texts(_logger: object, _method: str, line: dict[str, Any]) -> dict[str, Any]:
    return {name: escaped(item) if isinstance(item, str) else item for name, item in line.items()}


def configure_logging(level: str = "info", form: str = "auto", node: str = "") -> None:
    """Send this process's log to stderr.

    Args:
        level: The lowest level to log for ringkv's packages: "debug", "info", "warning" or "error".
            Other packages log only warnings and errors.
        form: The log format: "text", "json" (one object per line), or "auto". With "auto", the
            format is text on a terminal, and otherwise JSON.
        node: A node name, added to each log line that does not already have one. This helps if
            several nodes write to the same log.
    """
    import structlog

    shared: list[Any] = [  # for our own lines and those of libraries
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        structlog.processors.format_exc_info,
    ]
    if node:
        shared.append(lambda _logger, _method, line: {"node": node, **line})
    terminal = sys.stderr.isatty()
    renderers: list[Any]
    if form == "json" or (form == "auto" and not terminal):
        renderers = [structlog.processors.JSONRenderer()]
    else:
        renderers = [_escape_texts, structlog.dev.ConsoleRenderer(colors=terminal, pad_event_to=24)]
    handler = logging.StreamHandler(unguarded(sys.stderr))
    handler.setFormatter(
        structlog.stdlib.ProcessorFormatter(
            foreign_pre_chain=shared,
            processors=[
                *shared,
                structlog.stdlib.ProcessorFormatter.remove_processors_meta,
                *renderers,
            ],
        )
    )
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    for package in ("kvstore", "cluster"):
        logging.getLogger(package).setLevel(level.upper())
