"""`kvstore backup --every`: holds the folder's lock, runs the writer, and handles signals."""

import asyncio
import os
import signal
import threading
import time
from contextlib import AbstractContextManager, ExitStack, suppress
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final

import click

from kvstore.backup.continuous import schedule
from kvstore.backup.continuous.writer import STOP_TIMEOUT_S, Writer
from kvstore.backup.folders.protocol import BackupFolder, FolderBusy, LockLost
from kvstore.backup.nodes import Nodes
from kvstore.cli.backups.output import warn
from kvstore.cli.output import Duration, ExitStatus
from kvstore.client.lowlevel import Target
from kvstore.errors import KVError, OutcomeUnknown, Unavailable
from kvstore.system.signals import sigterm_as_interrupt

EXIT_TIMEOUT_S: Final = STOP_TIMEOUT_S + 10
"""The time for the last round and for releasing the lock, after a signal."""

_UNITS_S: Final = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}


class PeriodType(click.ParamType):  # type: ignore[type-arg]
    """The option ``--keep-for``."""

    name = Duration.name

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Parse a `Duration` that has a unit. A bare 7 could mean days, as it does in --keep."""
        seconds = Duration().convert(value, param, ctx)
        text = str(value).strip()
        if not text[-1].isalpha():
            self.fail(f"{text} has no unit: write {text}d for days, or {text}s for seconds")
        return seconds


def log(message: str) -> None:
    """Print a message with the time."""
    warn(f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ} {message}")


def write_points(
    target: Target, folder: BackupFolder, every_s: float, keep_s: float | None, *, now: bool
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
            keep_s=keep_s,
            say=log,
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
                    log(_retention_text(keep_s))
                    run()
                return
            except LockLost as lost:
                if exit_timer.is_alive():
                    raise
                lock = _lock_again(folder, every_s, lost)
                now = False
    finally:
        exit_timer.cancel()


def _retention_text(keep_s: float | None) -> str:
    """Say in words which points are kept.

    >>> _retention_text(5_400)
    'keeping the points of at least 1 hour 30 minutes'
    """
    if keep_s is None:
        return "keeping all points"
    words = []
    rest = round(keep_s, 6) or keep_s  # 1.1 * 3600 is not exactly 3960
    for unit, unit_s in _UNITS_S.items():
        number = rest if unit_s == 1 else rest // unit_s
        rest -= number * unit_s
        if number:
            words.append(f"{number:g} {unit}{'' if number == 1 else 's'}")
    return f"keeping the points of at least {' '.join(words)}"


def _lock_again(folder: BackupFolder, every_s: float, lost: LockLost) -> ExitStack | None:
    """Take the lock as soon as the folder answers, and return it; return None after a signal.

    Raises:
        LockLost: another backup holds the lock.
    """
    log(f"the lock on {folder} was lost: starting over if no other backup holds it")
    lock = ExitStack()
    try:
        with sigterm_as_interrupt():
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
