"""Starts, uses and ends the Lua processes of one access token (`pool_state` has the rules).

Most scripts end in less than a millisecond, so the gateway blocks its event loop while it waits for
them. A slower script keeps its process and continues in the background (`kvstore.redis.scripting`).
"""

import asyncio
import os
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Final

from kvstore.common.log import get_logger
from kvstore.redis.errors import RedisError
from kvstore.redis.lua.channel import Channel
from kvstore.redis.lua.jobs import CursorQuestion, Guess, Job, Needs, Outcome, State
from kvstore.redis.lua.pool_state import Event, PoolState
from kvstore.system.signals import ALARM, HAS_ALARMS

log = get_logger(__name__)

BLOCKING_S_MAX: Final = 0.05
"""How long scripts may block one iteration of the gateway's event loop."""

IDLE_S_MAX: Final = 60.0
"""A process exits by itself after this time without a script."""


class Process:
    """A child process that runs one Lua script at a time (`kvstore.redis.lua.worker`).

    The child sends one byte (a *receipt*) whenever it begins a script. After the child has died,
    the gateway looks for that receipt to learn whether the script had begun.

    Receipts have their own socket. The gateway waits for the script's messages on the main socket,
    where each receipt would wake it needlessly.

    Raises:
        OSError: the process cannot be started.
    """

    def __init__(self) -> None:
        with ExitStack() as sockets:
            ours, theirs = map(sockets.enter_context, socket.socketpair())
            receipts, their_receipts = map(sockets.enter_context, socket.socketpair())
            descriptors = theirs.fileno(), their_receipts.fileno()
            arguments = map(str, (*descriptors, IDLE_S_MAX))
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", "kvstore.redis.lua.worker", *arguments],
                pass_fds=descriptors,
                stdin=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C is for the gateway
            )
            self._channel = Channel(ours.detach())
            self._receipts = receipts.detach()
        self._on_readable: Callable[[], None] | None = None
        self._is_closed = False

    def send(self, message: Job | State | int | bytes | None) -> None:
        """Send a job, or the answer to a request of the running script.

        Raises:
            OSError: the process has ended.
        """
        self._channel.send(message)

    def receive(self, seconds: float) -> Needs | Guess | CursorQuestion | Outcome | None:
        """Block until the script sends a request or its outcome; return None after `seconds`.

        Raises:
            EOFError, OSError: the process has ended.
        """
        if self._is_closed:
            raise EOFError
        return self._channel.receive() if self._channel.has_message(seconds) else None

    def watch(self, on_readable: Callable[[], None]) -> None:
        """Call `on_readable` once, as soon as the Lua process has sent a message or has ended."""
        self._on_readable = on_readable
        asyncio.get_running_loop().add_reader(self._channel.descriptor, self._stop_watching)

    def _stop_watching(self) -> None:
        on_readable = self._on_readable
        if on_readable is None:
            return
        self._on_readable = None
        loop = asyncio.get_running_loop()
        loop.remove_reader(self._channel.descriptor)
        if sys.platform != "win32":  # uvloop has made the socket non-blocking
            os.set_blocking(self._channel.descriptor, True)
        loop.call_soon(on_readable)

    def read_receipt(self) -> bool:
        """Return whether the Lua process began to run the last script that was sent to it.

        The process writes one byte to a socket when it begins a script. Reading that byte blocks,
        so call this only after the script or the process has ended.
        """
        return bool(os.read(self._receipts, 1))

    def end(self) -> RedisError | None:
        """Kill the Lua process, unless that was done before.

        Returns:
            The error to send to the client whose script was interrupted; None if no script was
            running.
        """
        if self._is_closed:
            return None
        self._is_closed = True
        self._stop_watching()
        self._channel.close()
        self._process.kill()
        status = self._process.wait()
        has_begun = self.read_receipt()
        os.close(self._receipts)
        if not has_begun:
            return None
        if status == -ALARM:
            return RedisError("ERR the script took too long and was stopped; it wrote nothing")
        return RedisError("ERR the script's process exited; it wrote nothing")


class Processes:
    """A pool of child processes that run Lua scripts, and that are started on demand.

    The Redis gateway has a separate pool for each access token.
    """

    def __init__(self) -> None:
        self.state: Final = PoolState[Process]()
        self._waiters: list[asyncio.Future[None]] = []
        self._is_closed = False
        self._last_us = 0
        self._iteration_ends = 0.0
        """The deadline for scripts in this event loop iteration; 0 until a script runs."""

    def next_us(self, now_ms: int) -> int:
        """Return the Unix time in microseconds that the Redis command ``TIME`` gives a Lua script.

        Call this once per run of a script. Each call returns a higher value than the last, even
        within the same millisecond.
        """
        self._last_us = max(self._last_us + 1, now_ms * 1_000)
        return self._last_us

    @property
    def blocking_left_s(self) -> float:
        """The seconds for which the gateway can still block its event loop to wait for scripts.

        The Lua scripts of this pool share a budget of `BLOCKING_S_MAX` per event loop iteration.
        """
        if not self._iteration_ends:
            self._iteration_ends = time.monotonic() + BLOCKING_S_MAX
            asyncio.get_running_loop().call_soon(self._end_iteration)
        return self._iteration_ends - time.monotonic()

    def _end_iteration(self) -> None:
        self._iteration_ends = 0.0

    def acquire(self) -> Process | None:
        """Return an idle Lua process, which the caller must pass to `release` or `end`.

        Returns None if no process is idle, or if scripts have already blocked the current event
        loop iteration for `BLOCKING_S_MAX`.

        Raises:
            RedisError: on Windows, which lacks the timer signal that stops an endless script.
        """
        if not HAS_ALARMS:
            raise RedisError(
                "ERR Lua scripts do not run on Windows: run `kvstore redis` on Linux or macOS"
            )
        process = self.state.first_idle()
        if process is None or self.blocking_left_s <= 0:
            return None
        self.state.apply(process, Event.ACQUIRE)
        return process

    def release(self, process: Process) -> None:
        """Return a process to the pool after its script has sent an outcome."""
        process.read_receipt()
        self.state.apply(process, Event.RELEASE)
        self._serve_waiters()

    def end(self, process: Process) -> RedisError | None:
        """Kill a process that `acquire` returned.

        Returns:
            The error to report for the script that it was running; None if it had not begun one.
        """
        error = self._end(process)
        self._serve_waiters()
        return error

    def available(self) -> asyncio.Future[None]:
        """Return a future that completes when a Lua process is idle, so `acquire` can be retried.

        The future fails with `RedisError` if no process can be started, or if the pool is closed.
        Each caller gets its own future, and can cancel it without affecting the other callers.
        """
        loop = asyncio.get_running_loop()
        waiter = loop.create_future()
        self._waiters.append(waiter)
        loop.call_soon(self._serve_waiters)  # not at once: this iteration may have no time left
        return waiter

    def close(self) -> None:
        """End all processes, and start no more."""
        self._is_closed = True
        for process in list(self.state.phases):
            self._end(process)
        self._serve_waiters()

    def _end(self, process: Process) -> RedisError | None:
        self.state.apply(process, Event.END)
        return process.end()

    def _serve_waiters(self) -> None:
        """Wake the scripts that wait for a Lua process, if a process is idle.

        If none is idle, start another process, provided that the pool has room for it.
        """
        self._waiters = [waiter for waiter in self._waiters if not waiter.done()]
        if not self._waiters:
            return
        if self._is_closed:
            self._wake(RedisError("ERR the gateway is stopping; the script wrote nothing"))
        elif self.state.first_idle() is not None:
            self._wake()
        elif self.state.may_start:
            self._start()

    def _wake(self, error: RedisError | None = None) -> None:
        for waiter in self._waiters:
            if waiter.done():
                continue
            if error is None:
                waiter.set_result(None)
            else:
                waiter.set_exception(error)
                waiter.exception()  # so that asyncio logs nothing if the client has disconnected
        self._waiters.clear()

    def _start(self) -> None:
        try:
            process = Process()
        except OSError as error:
            self._on_failed_start(str(error))
            return
        self.state.add(process)
        process.watch(lambda: self._on_started(process))

    def _on_started(self, process: Process) -> None:
        if self._is_closed:
            return
        try:
            process.receive(0)
        except OSError, EOFError:
            self._end(process)
            self._on_failed_start("it exited before it was ready")
            return
        self.state.apply(process, Event.READY)
        self._serve_waiters()

    def _on_failed_start(self, reason: str) -> None:
        log.error("cannot start a process for Lua scripts", reason=reason)
        if not self.state.phases:  # otherwise the scripts wait for a busy process
            self._wake(
                RedisError(f"ERR cannot start a process for scripts: {reason}; nothing was written")
            )
