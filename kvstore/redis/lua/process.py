"""The processes that run the scripts of one access token.

Most scripts end in less than a millisecond, and the gateway waits for them. A script that takes
longer keeps its process, while the gateway goes on with others (`kvstore.redis.scripting`).
"""

from __future__ import annotations

import asyncio
import os
import socket
import subprocess
import sys
import time
from typing import TYPE_CHECKING, Final

from kvstore.redis.errors import RedisError
from kvstore.redis.lua.channel import Channel
from kvstore.system import ALARM, HAS_ALARMS

if TYPE_CHECKING:
    from kvstore.redis.lua.jobs import CursorQuestion, Guess, Job, Needs, Outcome, State

PROCESSES_MAX: Final = 4

HOLD_SECONDS: Final = 0.05
"""How long scripts may hold up the gateway before others have their turn."""


class Process:
    """One process."""

    def __init__(self) -> None:
        ours, theirs = socket.socketpair()
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvstore.redis.lua.worker", str(theirs.fileno())],
                pass_fds=[theirs.fileno()],
                stdin=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C is for the gateway
            )
        self._channel = Channel(ours.detach())

    def send(self, message: Job | State | int | bytes | None) -> None:
        """Begin a script, or give it what it has asked for.

        Raises:
            OSError: the process has ended.
        """
        self._channel.send(message)

    def receive(self, seconds: float) -> Needs | Guess | CursorQuestion | Outcome | None:
        """Wait until the script asks for something or ends; returns None if it goes on.

        Raises:
            EOFError, OSError: the process has ended.
        """
        return self._channel.receive() if self._channel.has_message(seconds) else None

    async def readable(self) -> None:
        """Wait until there is something to receive."""
        loop, ready = asyncio.get_running_loop(), asyncio.Event()
        loop.add_reader(self._channel.descriptor, ready.set)
        try:
            await ready.wait()
        finally:
            loop.remove_reader(self._channel.descriptor)
            if sys.platform != "win32":  # uvloop has changed that
                os.set_blocking(self._channel.descriptor, True)

    def end(self) -> RedisError | None:
        """End the process.

        Returns:
            Why its script has no answer; None if the process had ended before the script came.
        """
        self._channel.close()
        self._process.kill()
        match self._process.wait():
            case 0:
                return None
            case code if code == -ALARM:
                return RedisError("ERR the script took too long and was stopped; it wrote nothing")
            case _:
                return RedisError("ERR the script has ended its process; it wrote nothing")


class Processes:
    """The processes of one access token. They are started when they are needed."""

    def __init__(self) -> None:
        self._idle: list[Process] = []
        self._all: set[Process] = set()
        self._freed = asyncio.Event()
        self._waiting = asyncio.Lock()
        self._last_us = 0
        self._iteration_ends = 0.0
        """Until when scripts may hold up the gateway; 0 when others have had their turn."""

    def next_us(self, now_ms: int) -> int:
        """Return the time for a script, in microseconds. No other one gets the same."""
        self._last_us = max(self._last_us + 1, now_ms * 1_000)
        return self._last_us

    @property
    def seconds_left(self) -> float:
        """How long scripts may still hold up the gateway in this iteration of its event loop."""
        if not self._iteration_ends:
            self._iteration_ends = time.monotonic() + HOLD_SECONDS
            asyncio.get_running_loop().call_soon(self._end_iteration)
        return self._iteration_ends - time.monotonic()

    def _end_iteration(self) -> None:
        self._iteration_ends = 0.0

    def take(self) -> Process | None:
        """Take an idle process, if there is one, and time for it.

        Raises:
            RedisError: this system could not stop a script that never ends.
        """
        if not HAS_ALARMS:
            raise RedisError(
                "ERR Lua scripts do not run on Windows: run `kvstore redis` on Linux or macOS"
            )
        return self._idle.pop() if self._idle and self.seconds_left > 0 else None

    def give_back(self, process: Process) -> None:
        """Let others use a process."""
        self._idle.append(process)
        self._freed.set()

    def end(self, process: Process) -> RedisError | None:
        """End a process; see `Process.end`."""
        self._all.discard(process)
        self._freed.set()
        return process.end()

    async def wait_for_one(self) -> None:
        """Wait until there is an idle process, and time for it."""
        async with self._waiting:
            while not self._idle:
                if len(self._all) < PROCESSES_MAX:
                    process = Process()
                    self._all.add(process)
                    await process.readable()
                    process.receive(0)
                    self.give_back(process)
                else:
                    self._freed.clear()
                    await self._freed.wait()

    def close(self) -> None:
        """End all processes."""
        for process in list(self._all):
            self.end(process)
