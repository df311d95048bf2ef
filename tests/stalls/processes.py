"""Starts functions and `kvstore` commands as processes of a machine, and sends them signals.

Every process is a fork. That saves the time for imports, and it inherits a planted bug. So a
process that starts others must have no threads yet.
"""

import asyncio
import multiprocessing
import os
import signal
import sys
import time
from contextlib import suppress

import psutil

from kvstore.cli.main import main
from tests.stalls.verdicts import INJECTED
from tests.support.paths import ROOT

RESTART_DELAY_S = 1.0

BREAK_TASKS = signal.SIGURG
"""Makes the background tasks of a process fail. Other programs ignore this signal."""

has_broken_a_task = multiprocessing.RawValue("b", False)
"""Shared by all processes."""


def start(machine, log, function, *arguments):
    """Run a function in a new process, whose output is appended to the file `log`."""

    def run():
        os.setsid()  # Linux shares the CPUs among sessions, so a busy row cannot starve a node
        os.setgid(machine.group)
        signal.signal(BREAK_TASKS, _break_tasks_soon)
        with log.open("a") as file:
            for stream in (sys.stdout, sys.stderr):
                os.dup2(file.fileno(), stream.fileno())
                stream.reconfigure(line_buffering=True, write_through=False)
        function(*arguments)

    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    return process


def start_command(machine, log, words):
    """Run `kvstore WORDS` in a new process."""
    return start(machine, log, _run_command, words)


def start_service(machine, log, words):
    """Run `kvstore WORDS`, and restart it whenever it exits, as systemd does."""

    def supervise():
        while True:
            process = start_command(machine, log, words)
            process.join()
            sys.stderr.write(f"error: exit status {process.exitcode} of `kvstore {words}`\n")
            time.sleep(RESTART_DELAY_S)

    return start(machine, log, supervise)


def send_signal(machine, number):
    """Send a signal to those descendants of this process that belong to a machine."""
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.gids().real == machine.group:
                process.send_signal(number)


def is_any_stopped():
    """Whether a descendant of this process is stopped by a signal."""
    for process in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if process.status() == psutil.STATUS_STOPPED:
                return True
    return False


def _run_command(words):
    sys.argv = ["kvstore", *words.split()]
    main()


def _break_tasks_soon(*_):
    with suppress(RuntimeError):  # this process has no event loop
        asyncio.get_running_loop().call_soon_threadsafe(_break_tasks)


def _break_tasks():
    """Raise an exception in each background task of the product, at the point where it waits."""
    # A task may wait for a thread, whose result would fail an assertion of asyncio afterwards.
    copy = asyncio.futures._copy_future_state
    asyncio.futures._copy_future_state = lambda source, dest: dest.done() or copy(source, dest)
    for task in asyncio.all_tasks():
        code = task.get_coro().cr_code
        is_of_product = code.co_filename.startswith(str(ROOT / "kvstore"))
        is_main = task.get_name() == "Task-1"
        awaited = task._fut_waiter
        if is_of_product and not is_main and type(awaited) is asyncio.Future and not awaited.done():
            awaited.set_exception(RuntimeError(f"{INJECTED} {code.co_qualname}"))
            has_broken_a_task.value = True
