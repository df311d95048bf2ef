"""Watches all keys, and reports missed events like `tests.simulation.workloads.watches`.

The observers have their own process. At the end of the run it gets the histories of all clients and
the final values, and compares them with the events that the observers received. Each error of a
watch is printed when it happens, between the lines of the faults.
"""

import asyncio
import os
import pickle
import time
from collections.abc import Coroutine
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from multiprocessing.synchronize import Event as Flag
from pathlib import Path
from random import Random
from typing import Any, Final, TextIO, cast

import kvstore
from kvstore.client.watch.watch import WatchEvent
from kvstore.errors import KVError
from tests.nemesis.console import say
from tests.nemesis.ledger import read_rows
from tests.simulation.runtime.machines import Caller
from tests.simulation.workloads.watches import Observer

QUIET_S: Final = 1.0
"""Compare after this time without events. With a million operations a comparison takes seconds, and
no observer receives events meanwhile."""

TIMEOUT_S: Final = 30.0
"""A watch that resumes far behind needs longer than the default timeout on a busy machine."""

HEAR_S: Final = 180.0
"""The time after the end of the run in which all events must arrive."""

STOP_CHANCE: Final = 0.0001
"""The chance to restart the watch at an event: restarting 256 slots costs as much as hundreds of
events."""

SHOWN: Final = 5


class Listener(Observer):
    """An observer that also logs its events to a file, and prints its errors."""

    def note(self, directory: Path, number: int) -> Listener:
        """Open the log file and return this listener."""
        self._note: TextIO = (directory / f"heard-{number}.txt").open("w")
        self._number = number
        self.events = 0
        return self

    def close(self) -> None:
        """Close the log file."""
        self._note.close()

    def _note_error(self, error: KVError) -> None:
        text = f"{type(error).__name__}: {error}"
        self._note.write(f"{time.monotonic():.6f} error {text}\n")
        say(f"observer {self._number}: {text}")
        super()._note_error(error)

    def _take(self, event: WatchEvent) -> None:
        self.events += 1
        what = sorted(event.slots) if event.type == "reset" else (event.key, event.version)
        self._note.write(f"{time.monotonic():.6f} {event.type} {what}\n")
        super()._take(event)


@dataclass(frozen=True)
class Watching:
    """The settings of the process with observers."""

    url: str
    observers: int
    slot_count: int
    seed: int
    directory: Path

    @property
    def state_file(self) -> Path:
        """The file with the final values: pickled, written before `judge` is set."""
        return self.directory / "state"


@dataclass
class Process:
    """The attributes of a simulated process that `Observer` uses."""

    tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Start a task."""
        self.tasks.append(asyncio.create_task(work))
        return self.tasks[-1]

    def time(self) -> float:
        """Return the time on the clock of the histories."""
        return time.monotonic()


@dataclass(frozen=True)
class CallerStandIn:
    """The attributes of a simulated caller that `Observer` uses."""

    client: Any
    rng: Random
    process: Process


def run_watchers(watching: Watching, judge: Flag, results: Any) -> None:
    """Watch until `judge` is set, then queue the missed events and the number of resets."""
    os.setsid()  # Linux shares the CPUs among sessions, so sixty clients cannot starve the watches
    results.put(asyncio.run(_watch(watching, judge)))


async def _watch(watching: Watching, judge: Flag) -> tuple[list[str], int]:
    process = Process()
    observers: list[Listener] = []
    async with AsyncExitStack() as stack:
        for number in range(watching.observers):
            connecting = kvstore.connect_async(watching.url, timeout=TIMEOUT_S)
            client = await stack.enter_async_context(connecting)
            caller = CallerStandIn(client, Random(f"{watching.seed} observer {number}"), process)
            listener = Listener(cast("Caller", caller), watching.slot_count, STOP_CHANCE)
            observers.append(listener.note(watching.directory, number))
            observers[-1].start()
        await asyncio.to_thread(judge.wait)
        for observer in observers:  # from now on a watch must run to its end
            observer.stop_chance = 0.0
        state = pickle.loads(watching.state_file.read_bytes())
        deadline = time.monotonic() + HEAR_S
        events = [row.event for row in read_rows(watching.directory)]
        await _quiet(observers, deadline)
        while any(o.differences(state) or o.missed(events) for o in observers):
            if time.monotonic() > deadline:
                break
            await _quiet(observers, deadline)
        faults = [repr(task.exception()) for task in process.tasks if task.done()]
        asyncio.get_running_loop().set_exception_handler(lambda loop, context: None)
    for observer in observers:
        observer.close()
        wrong = [f"not heard: {line}" for line in observer.missed(events)[:SHOWN]]
        wrong += [f"copy differs: {line}" for line in observer.differences(state)[:SHOWN]]
        faults += [f"{line} ({observer.describe_errors()})" for line in wrong]
    return faults, sum(len(observer.resets) for observer in observers)


async def _quiet(observers: list[Listener], deadline: float) -> None:
    """Wait until no observer receives events any more."""
    heard = -1
    while heard != (now := sum(o.events for o in observers)) and time.monotonic() < deadline:
        heard = now
        await asyncio.sleep(QUIET_S)
