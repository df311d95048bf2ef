"""`kvstore backup --every`: holds the folder's lock, runs the writer, and handles signals."""

from __future__ import annotations

import asyncio
import os
import signal
import threading
import time
from contextlib import ExitStack, suppress
from datetime import UTC, datetime
from itertools import count
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

from kvstore.backup.continuous import schedule
from kvstore.backup.continuous.writer import STOP_TIMEOUT_S, Writer
from kvstore.backup.folders.protocol import FolderBusy, LockLost
from kvstore.backup.nodes import Nodes
from kvstore.cli.backups.output import warn
from kvstore.cli.output import Duration, ExitStatus
from kvstore.errors import KVError, OutcomeUnknown, Unavailable

if TYPE_CHECKING:
    from contextlib import AbstractContextManager

    from kvstore.backup.folders.protocol import BackupFolder
    from kvstore.client.lowlevel import Target

EXIT_TIMEOUT_S: Final = STOP_TIMEOUT_S + 10
"""The time for the last round and for releasing the lock, after a signal."""

BARE_PERIOD_S_MIN: Final = 3_600
"""A smaller ``--keep-for`` without a unit deletes nothing. It was probably meant as days or hours,
like the count in ``--keep 7``, and deleting cannot be undone."""

_UNITS_S: Final = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}


class Period(NamedTuple):
    """The value of ``--keep-for``."""

    seconds: float
    has_unit: bool

    @property
    def objection(self) -> str:
        """Why no points may be deleted with this period; empty if they may."""
        if self.has_unit or self.seconds >= BARE_PERIOD_S_MIN:
            return ""
        number = f"{self.seconds:g}"
        return f"--keep-for {number} has no unit: write {number}d for days or {number}s for seconds"

    def __str__(self) -> str:
        """Return the period in words.

        >>> [str(Period(seconds, has_unit=True)) for seconds in (604_800, 5_400, 0.5)]
        ['7 days', '1 hour 30 minutes', '0.5 seconds']
        """
        words = []
        rest = round(self.seconds, 6) or self.seconds  # 1.1 * 3600 is not exactly 3960
        for unit, unit_s in _UNITS_S.items():
            number = rest if unit_s == 1 else rest // unit_s
            rest -= number * unit_s
            if number:
                words.append(f"{number:g} {unit}{'' if number == 1 else 's'}")
        return " ".join(words)


class PeriodType(click.ParamType):  # type: ignore[type-arg]
    """The option ``--keep-for``."""

    name = Duration.name

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> Period:
        """Parse a `Duration`, and note whether it has a unit."""
        seconds = Duration().convert(value, param, ctx)
        return Period(seconds, has_unit=str(value).rstrip()[-1].isalpha())


def log(message: str) -> None:
    """Print a message with the time."""
    warn(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {message}")


def write_points(
    target: Target, folder: BackupFolder, every_s: float, keep_for: Period | None, *, now: bool
) -> None:
    """Lock a folder, and write a continuous backup into it until SIGTERM or Ctrl-C.

    With ``now``, the first full copy does not wait for the limit on starts.
    """
    exit_timer = threading.Timer(EXIT_TIMEOUT_S, _exit_at_once, [folder])

    def stop(writer: Writer) -> None:
        writer.stop()
        if not exit_timer.is_alive():
            exit_timer.start()

    async def write() -> None:
        writer = Writer(
            target,
            folder,
            every_s,
            keep_s=keep_for.seconds if keep_for else None,
            say=log,
            objection_to_pruning=keep_for.objection if keep_for else "",
            starts_at_once=now,
        )
        for number in (signal.SIGTERM, signal.SIGINT):
            with suppress(NotImplementedError):  # Windows
                asyncio.get_running_loop().add_signal_handler(number, stop, writer)
        await writer.run()

    def run() -> None:
        try:
            asyncio.run(write())
        except KVError as error:
            if not isinstance(error, LockLost):
                log("stopped by an error")  # its own line has no time, as in all commands
            raise

    lock: AbstractContextManager[object] | None = folder.locked()
    try:
        while lock is not None:
            try:
                with lock:
                    log(_retention_text(keep_for))
                    run()
                return
            except LockLost as lost:
                if exit_timer.is_alive():
                    raise
                lock = _lock_again(folder, every_s, lost)
                now = False
    finally:
        exit_timer.cancel()


def _retention_text(keep_for: Period | None) -> str:
    if keep_for is None:
        return "keeping all points"
    if keep_for.objection:
        return f"keeping all points, and not only those of {keep_for}, because {keep_for.objection}"
    return f"keeping the points of at least {keep_for}"


def _lock_again(folder: BackupFolder, every_s: float, lost: LockLost) -> ExitStack | None:
    """Take the lock as soon as the folder answers, and return it; return None after a signal.

    Raises:
        LockLost: another backup holds the lock.
    """
    log(f"the lock on {folder} was lost: starting over if no other backup holds it")
    lock = ExitStack()
    handler = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        for failures in count(1):
            try:
                lock.enter_context(folder.locked())
            except (Unavailable, OutcomeUnknown) as error:
                log(f"no point was saved, and the backup will try again: {error}")
                time.sleep(schedule.pause_s(every_s, 0, failures))
            else:
                return lock
    except FolderBusy:
        raise lost from None
    except KeyboardInterrupt:
        lock.close()
        log("stopped without a last point: the lock was lost")
    finally:
        signal.signal(signal.SIGTERM, handler)
    return None


def _exit_at_once(folder: BackupFolder) -> None:
    """End the process without joining its threads, whose requests can block for minutes."""
    log(f"{folder} does not respond: exiting, and leaving its lock to expire")
    os._exit(ExitStatus.OK)


async def report_stopped(target: Target) -> None:
    """Tell the nodes that no further points are expected."""
    nodes = Nodes(target)
    try:
        await nodes.report_stopped()
    finally:
        await nodes.close()
