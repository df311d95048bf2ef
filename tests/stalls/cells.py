"""A cell is one row, busy or idle, under one fault. It runs in a process of its own.

A cell reports through its output, which also has the output of the commands that it starts. So a
warning counts only if a user would see it. `Cell` is the side that prints, and `Observer` reads.
"""

import asyncio
import multiprocessing
import queue
import re
import threading
import time
from collections.abc import Callable
from contextlib import contextmanager
from math import inf
from typing import NamedTuple

import redis

import kvstore
from tests.stalls.network import Machine
from tests.stalls.processes import start_command, start_service
from tests.stalls.site import PLAIN, Cluster
from tests.stalls.verdicts import INJECTED, PAUSE_S_MAX, Event, Kind
from tests.support.local_clusters import free_ports

IDLE_S = 8.0
"""An idle cell gets its next work this long after the fault."""

QUIET_S = 3.0
"""The feed of an idle cell stops this long before the fault."""

FEED_OUTAGE_S = 10.0
"""A feed's errors count as messages of its cell when it has had no success for this long."""

POLL_S = 0.1
MEASURE_INTERVAL_S = 3.0

TEMPORARY_ERRORS = (kvstore.KVError, redis.RedisError, OSError)

REPORT = re.compile(r"\[(progress|message|done|failed|crashed)\] (.*)")
"""A line of `Cell.report`."""

STATES_A_CAUSE = re.compile(r"warning|error|retrying|try again|waiting|wait for", re.IGNORECASE)
"""Tells warnings and errors from other output, such as a command's summary."""

SHOWS_A_CRASH = re.compile(r"^Usage: |Traceback \(most recent call last\)", re.MULTILINE)
"""Output of a command that has refused its arguments, or has met an unexpected exception."""

SHOWS_PROGRESS = re.compile(r"\d+ of \d+ steps done|: freed ")

fault_at = multiprocessing.RawValue("d", inf)
"""The time of the fault, shared by all processes. It is set a few seconds ahead."""


class Row(NamedTuple):
    name: str
    work: Callable[[Cell], None]
    feed: Callable[[Cell, kvstore.Client], None] | None = None
    """The other side of the row, such as the writes for a watch. It is called once a second."""
    needs: tuple[Callable, ...] = ()
    """See `site.NEEDS`."""
    cluster: Cluster = PLAIN
    machine: Machine = Machine.USER
    can_be_busy: bool = True
    can_be_idle: bool = True
    may_wait: bool = False
    """Whether the row may wait or fail under any fault, if it says why."""
    also_hides: tuple[str, ...] = ()
    """Faults under which this row must go on, although other rows may wait."""
    pause_s_max: float = PAUSE_S_MAX


class CommandCrashed(Exception):
    """A command has ended by a signal, with a traceback, or because of its arguments."""


def is_expected(error):
    """Whether a fault may end a row with this error."""
    if isinstance(error, ExceptionGroup):
        return all(map(is_expected, error.exceptions))
    return isinstance(error, TEMPORARY_ERRORS) or INJECTED in str(error)


def error_of_command(status, output):
    """Return the exception for a command that has failed."""
    has_crashed = status < 0 or (SHOWS_A_CRASH.search(output) and INJECTED not in output)
    said = [line for line in output.splitlines() if not REPORT.match(line)]
    kind = CommandCrashed if has_crashed else ChildProcessError
    return kind(f"exit status {status}: {''.join(said[-1:])}")


def seconds_since_fault():
    return time.monotonic() - fault_at.value


def sleep_until(seconds_after_fault):
    while seconds_since_fault() < seconds_after_fault:
        time.sleep(POLL_S)


def in_threads(work, arguments):
    """Call `work` with each argument in a thread of its own, for ever. Raise the first error."""
    errors = queue.SimpleQueue()
    threading.excepthook = lambda failure: errors.put(failure.exc_value)
    for argument in arguments:
        threading.Thread(target=work, args=(argument,), daemon=True).start()
    raise errors.get()


def light_row(*arguments, **options):
    """Return a row with small calls, which must also go on while a node's link is slow."""
    return Row(*arguments, **options, also_hides=("slow node",))


class Cell:
    def __init__(self, row, site, *, is_idle):
        self.row = row
        self.site = site
        self.is_idle = is_idle
        self.name = re.sub(r"\W+", "-", f"{row.name} {'idle' if is_idle else 'busy'}")
        self.url = site.url(row.cluster)
        self.log = site.logs / f"{self.name}.log"
        self.path = site.folder / self.name
        """A free path for the row's data."""
        self.port = free_ports(2)
        """The first of two free ports."""
        self._newest = {}
        self._oldest = -inf

    def run(self):
        try:
            self.row.work(self)
        except Exception as error:
            self.report(Kind.FAILED if is_expected(error) else Kind.CRASHED, repr(error))
        else:
            self.report(Kind.DONE)

    def run_feed(self):
        """Call the row's feed for ever. If it keeps failing, that explains the cell's pause."""
        db = kvstore.connect(self.url)
        worked_at = time.monotonic()
        while True:
            try:
                if not (self.is_idle and -QUIET_S < seconds_since_fault() < IDLE_S):
                    self.row.feed(self, db)
                worked_at = time.monotonic()
            except TEMPORARY_ERRORS as error:
                if time.monotonic() - worked_at > FEED_OUTAGE_S:
                    self.report(Kind.MESSAGE, f"the feed fails: {error!r}")
            time.sleep(1)

    def report(self, kind, text=""):
        with self.log.open("a") as file:
            file.write(f"[{kind.value}] {text}\n")

    def progress(self):
        self.report(Kind.PROGRESS)

    def progress_of(self, part, *, among, as_of=None):
        """Record the progress of one key or worker. The cell's progress is that of the slowest."""
        self._newest[part] = time.monotonic() if as_of is None else as_of
        if len(self._newest) >= among and (oldest := min(self._newest.values())) > self._oldest:
            self._oldest = oldest
            self.progress()

    @contextmanager
    def reporting_errors(self):
        """Report and suppress the errors after which a program would try again."""
        try:
            yield
        except TEMPORARY_ERRORS as error:
            self.report(Kind.MESSAGE, repr(error))

    def is_resting(self):
        """Whether the cell is idle, has shown that it works, and must now wait for the fault."""
        return self.is_idle and fault_at.value < inf and seconds_since_fault() < IDLE_S

    def pause(self, seconds):
        time.sleep(seconds)
        while self.is_resting():
            time.sleep(POLL_S)

    async def async_pause(self, seconds):
        await asyncio.sleep(seconds)
        while self.is_resting():  # noqa: ASYNC110 - another process sets the time
            await asyncio.sleep(POLL_S)

    def repeat(self, work, pause_s):
        """Call `work` for ever. Each success is progress."""
        while True:
            with self.reporting_errors():
                work()
                self.progress()
            self.pause(pause_s)

    def start_service(self, words, machine=Machine.USER):
        start_service(machine, self.log, words)

    def run_command(self, words, amount_done=lambda: 0):
        """Run a command to its end. Each increase of `amount_done()` is progress."""
        process = start_command(Machine.USER, self.log, words)
        most = 0
        process.join(MEASURE_INTERVAL_S)
        while process.exitcode is None:
            if (amount := amount_done()) > most:
                most = amount
                self.progress()
            process.join(MEASURE_INTERVAL_S)
        if process.exitcode:
            raise error_of_command(process.exitcode, self.log.read_text())
        self.progress()


class Observer:
    """Reads the output of a cell and of the servers that work for it, and records the times."""

    def __init__(self, logs):
        self.events = []
        self._read_bytes = dict.fromkeys(logs, 0)

    def read(self):
        now = time.monotonic()
        for log, offset in self._read_bytes.items():
            with log.open("a+b") as file:
                file.seek(offset)
                lines, newline, _ = file.read().rpartition(b"\n")
            self._read_bytes[log] += len(lines + newline)
            for line in lines.decode(errors="replace").splitlines():
                if report := REPORT.match(line):
                    self.events.append(Event(now, Kind(report[1]), report[2]))
                elif SHOWS_PROGRESS.search(line):
                    self.events.append(Event(now, Kind.PROGRESS, line))
                elif STATES_A_CAUSE.search(line):
                    self.events.append(Event(now, Kind.MESSAGE, line))
