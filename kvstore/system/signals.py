"""Sending and handling signals, and their substitutes on Windows."""

import asyncio
import os
import signal
import sys
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from kvstore.system import IS_WINDOWS

if TYPE_CHECKING:
    import subprocess
    from collections.abc import Callable, Iterator

    import psutil

STOP_SIGNALS: Final = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP") if hasattr(signal, name)
)
"""The signals that ask a process to terminate."""

KILL: Final = int(getattr(signal, "SIGKILL", 9))
FREEZE: Final = int(getattr(signal, "SIGSTOP", 19))
THAW: Final = int(getattr(signal, "SIGCONT", 18))
"""Signal numbers for `send_signal`, defined on Windows too: kill, suspend and resume."""

ALARM: Final = int(getattr(signal, "SIGALRM", 14))
"""The number of SIGALRM, which terminates a process when its timer expires."""

HAS_ALARMS: Final = hasattr(signal, "setitimer")
"""Whether the system has interval timers, which can terminate a process after a timeout."""

OWN_GROUP: Final[dict[str, Any]] = (
    {"creationflags": 0x200} if sys.platform == "win32" else {"start_new_session": True}
)
"""Arguments for `subprocess.Popen` that start a new process group, which does not get the
terminal's Ctrl-C. The number is ``CREATE_NEW_PROCESS_GROUP``."""

_SET_PARENT_DEATH_SIGNAL: Final = 1
"""``PR_SET_PDEATHSIG`` of Linux."""


def call_when_stopped(loop: asyncio.AbstractEventLoop, function: Callable[[], None]) -> None:
    """Call a function on the event loop when this process receives SIGTERM or SIGINT."""
    for number in (signal.SIGTERM, signal.SIGINT):
        try:
            loop.add_signal_handler(number, function)
        except RuntimeError:  # Windows has none
            signal.signal(number, lambda *_: loop.call_soon_threadsafe(function))


@contextmanager
def stop_signals_caught(function: Callable[[], None]) -> Iterator[None]:
    """Call `function` on SIGTERM or SIGINT within a block, then restore the default handlers."""
    loop = asyncio.get_running_loop()
    call_when_stopped(loop, function)
    try:
        yield
    finally:
        for number, usual in (
            (signal.SIGTERM, signal.SIG_DFL),
            (signal.SIGINT, signal.default_int_handler),
        ):
            with suppress(RuntimeError):  # Windows has none
                loop.remove_signal_handler(number)
            signal.signal(number, usual)


@contextmanager
def sigterm_as_interrupt() -> Iterator[None]:
    """Let SIGTERM raise `KeyboardInterrupt` within a block, as Ctrl-C does."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def send_signal(process: subprocess.Popen[bytes], number: int) -> None:
    """Send a signal to a running process.

    Windows has no signals. There `FREEZE` and `THAW` suspend and resume the process. Any other
    signal terminates it at once, with the signal's number as its exit status.
    """
    if not IS_WINDOWS:
        process.send_signal(number)
    elif number in (FREEZE, THAW):  # python.exe of a virtual environment only starts the real one
        _for_process_tree(process.pid, lambda p: p.suspend() if number == FREEZE else p.resume())
    else:
        with suppress(PermissionError, ProcessLookupError):  # it has just ended
            os.kill(process.pid, number)


def signal_group(leader: int, number: int) -> None:
    """Send a signal to all remaining processes of the process group that ``leader`` leads.

    A ``leader`` of 0 means the caller's own group. Windows has no signals: there the leader and
    all its descendants are killed at once.
    """
    if hasattr(os, "killpg"):
        # macOS says "not permitted" if all have ended, but were not waited for yet.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(leader, number)
    else:
        _for_process_tree(leader or os.getpid(), lambda process: process.kill())


def die_with_parent() -> None:
    """Ask the kernel to kill this process when its parent dies. Works only on Linux."""
    if sys.platform == "linux":
        with suppress(ImportError, OSError, AttributeError):  # a Python without ctypes
            import ctypes

            ctypes.CDLL(None).prctl(_SET_PARENT_DEATH_SIGNAL, ctypes.c_ulong(KILL))


def _for_process_tree(root: int, function: Callable[[psutil.Process], None]) -> None:
    """Call a function for all descendants of a process, and then for the process."""
    import psutil  # takes long to load

    with suppress(psutil.NoSuchProcess):
        first = psutil.Process(root)
        for process in (*first.children(recursive=True), first):
            with suppress(psutil.NoSuchProcess):
                function(process)
