"""Simulated processes: each has its own event loop, and all share one virtual clock.

The production code of nodes and clients runs on asyncio, so a simulated process is an event loop.
`Universe` knows the next event of all processes and moves the clock straight to it. A process runs
in turns: it runs in order what is due when an iteration begins, and the iteration takes time. What
arrives in that time is handled together in the next iteration, as in a real loop. So ticks, frames
and fsyncs are combined here as they are in production. A callback can take more time
(`Process.block`), which delays the timers and messages that it starts afterwards.

A killed process never runs again, and its remains have no effect. A paused one (SIGSTOP) runs what
has gathered when it is resumed.

Seeded generators and the order of events decide everything. `trace` is a hash of that order, so two
runs of a seed can be compared.
"""

import asyncio
import contextvars
import hashlib
import heapq
import inspect
from asyncio import events
from collections import deque
from collections.abc import Callable, Coroutine
from itertools import count
from typing import Any

from kvstore.client.transport import dialling
from kvstore.client.transport.dialling import resolve_async
from kvstore.common import listening
from kvstore.node.ports import port as node_port
from kvstore.node.tasks import fatal_error_of
from kvstore.storage.engine import EngineError
from tests.simulation.runtime.network import Listener, Network

ITERATION_S = 20e-6
HANDLE_S = 5e-6
"""Duration of an iteration and of each callback, roughly as on a real machine."""
NEVER = float("inf")


class Violation(AssertionError):
    """A promise of the store was broken."""


class Universe:
    """The virtual time, and the events of all processes in their order."""

    def __init__(self) -> None:
        self.now = 0.0
        self.steps = 0
        self.failure: BaseException | None = None
        """The first uncaught exception of any process."""
        self.log: list[str] | None = None
        """A log for people; None unless it was requested."""
        self.after_step: Callable[[], None] | None = None
        """Called after each step, to add to the log."""
        self.heap: list[tuple[float, int, Callable[[], None]]] = []
        """The events, the next one first."""
        self._order = count()
        self._trace = hashlib.blake2b(digest_size=8)
        self._graves: list[Process] = []

    def at(self, when: float, action: Callable[[], None]) -> None:
        """Schedule an action; actions of one moment run in the order of these calls."""
        heapq.heappush(self.heap, (max(when, self.now), next(self._order), action))

    def note(self, *words: object) -> None:
        """Add to the trace, and to the log if there is one."""
        line = " ".join(map(str, words))
        self._trace.update(line.encode())
        self.tell(line)

    def tell(self, line: str) -> None:
        """Add to the log only, if there is one."""
        if self.log is not None:
            self.log.append(f"{self.now:10.6f} {line}")

    @property
    def trace(self) -> str:
        """A hash of everything that was noted, and of the number of steps."""
        return f"{self._trace.copy().hexdigest()}-{self.steps}"

    def run(self, until: float, stop: Callable[[], bool] | None = None) -> bool:
        """Let time pass; return whether `stop` said so before the end.

        Raises:
            Violation: something raised that no process caught.
        """
        heap, pop, after_step = self.heap, heapq.heappop, self.after_step
        before = events._get_running_loop()
        try:
            while heap and heap[0][0] <= until:
                self.now, _, action = pop(heap)
                self.steps += 1
                action()
                if after_step is not None:
                    after_step()
                if self.failure is not None:
                    raise Violation(f"uncaught: {self.failure!r}") from self.failure
                if stop is not None and stop():
                    return True
        finally:
            events._set_running_loop(before)  # each iteration of a process sets its own
        self.now = max(self.now, until)
        return False

    def bury(self, process: Process) -> None:
        """Keep the remains of a killed process, because its coroutines must not be finalised."""
        self._graves.append(process)


class Callback:
    """A scheduled call: `asyncio.Handle` without its support for debugging.

    Two thirds of the time of a simulation are spent below it, so it keeps no traceback and copies
    no context. A callback without its own context (all but those of tasks) runs in none.
    """

    __slots__ = ("args", "context", "function")

    def __init__(
        self,
        function: Callable[..., object],
        args: tuple[Any, ...],
        context: contextvars.Context | None,
    ) -> None:
        self.function: Callable[..., object] | None = function
        self.args = args
        self.context = context

    def cancel(self) -> None:
        self.function, self.args = None, ()

    def cancelled(self) -> bool:
        return self.function is None


class Process:
    """One process: an event loop on the virtual clock.

    It has those methods of `asyncio.AbstractEventLoop` that asyncio itself, nodes and clients call.

    Args:
        universe: The virtual time.
        network: The virtual network.
        host: Its name; addresses are ``host:port``.
    """

    def __init__(self, universe: Universe, network: Network, host: str) -> None:
        self.universe = universe
        self.network = network
        self.host = host
        self.alive = True
        self.paused = False
        self.stays_paused = False
        """Whether `resume` has no effect, so that the end of an earlier pause changes nothing."""
        self.on_disk_error: Callable[[Exception], None] | None = None
        """Called when the engine of the node fails in the middle of an iteration."""
        self.busy_s = 0.0
        """CPU time that a test has added to the current iteration."""
        self._as_loop: Any = self
        self._ready: deque[Callback] = deque()
        self._timers: list[tuple[float, int, Callback]] = []
        self._order = count()
        self._free_at = 0.0
        self._blocked_until = 0.0
        self._woken_for = NEVER
        self._due: set[float] = set()
        """Moments for which the universe has already scheduled an iteration."""
        self.in_iteration = False

    def run_within[T](self, function: Callable[[], T]) -> T:
        """Call a function as if this loop were running it."""
        before = events._get_running_loop()
        events._set_running_loop(self._as_loop)
        try:
            return function()
        finally:
            events._set_running_loop(before)

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task from outside. As in another process, it has none of the caller's context."""
        return self.run_within(lambda: self.create_task(coroutine, context=contextvars.Context()))

    def block(self, seconds: float) -> None:
        """Let the running callback take this much longer.

        The clock of this process is then ahead of the universe, until the next callback may run.
        """
        self._blocked_until = self.time() + seconds

    def kill(self) -> None:
        """Stop for ever (SIGKILL)."""
        self.alive = False
        for callback in self._ready:
            task = getattr(callback.function, "__self__", None)  # the next step of a task
            if isinstance(task, asyncio.Task):
                _close_if_new(task.get_coro())
        self._ready.clear()
        self._timers.clear()
        self.universe.bury(self)

    def pause(self) -> None:
        """Pause (SIGSTOP)."""
        self.paused = True

    def resume(self) -> None:
        """Continue (SIGCONT)."""
        if self.stays_paused:
            return
        self.paused = False
        self._woken_for = NEVER
        self._wake(self.universe.now)

    def _wake(self, when: float) -> None:
        if not self.alive or self.paused or self.in_iteration:
            return
        now, free_at = self.universe.now, self._free_at
        if when < now:
            when = now
        if when < free_at:
            when = free_at
        if when < self._woken_for:
            self._woken_for = when
            if when not in self._due:
                self._due.add(when)
                self.universe.at(when, self._iterations)

    def _iterations(self) -> None:
        """Run an iteration, and further ones as long as no other event comes between."""
        universe = self.universe
        self._due.discard(universe.now)
        if universe.now != self._woken_for or not self.alive or self.paused:
            return
        timers, ready = self._timers, self._ready
        self._woken_for = NEVER
        events._set_running_loop(self._as_loop)
        self.in_iteration = True
        try:
            self._iteration()
            heap = universe.heap
            while ready and not self.paused and not (heap and heap[0][0] <= self._free_at):
                universe.now = self._free_at
                universe.steps += 1
                self._iteration()
        finally:
            self.in_iteration = False
        while timers and timers[0][2].function is None:
            heapq.heappop(timers)
        if ready:
            self._wake(self._free_at)
        elif timers:
            self._wake(timers[0][0])

    def _iteration(self) -> None:
        now, timers, ready = self.universe.now, self._timers, self._ready
        while timers and timers[0][0] <= now:
            timer = heapq.heappop(timers)[2]
            if timer.function is not None:
                ready.append(timer)
        iteration = len(ready)
        for _ in range(iteration):
            if not ready:  # it killed itself
                break
            self._run(ready.popleft())
        self._free_at = self.time() + ITERATION_S + iteration * HANDLE_S + self.busy_s
        self.busy_s = 0.0

    def _run(self, callback: Callback) -> None:
        function, context = callback.function, callback.context
        if function is None:
            return
        try:
            if context is None:
                function(*callback.args)
            else:
                context.run(function, *callback.args)
        except SystemExit, KeyboardInterrupt:
            raise
        except BaseException as error:
            self.call_exception_handler({"exception": error})

    def time(self) -> float:
        return max(self.universe.now, self._blocked_until)

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def is_closed(self) -> bool:
        return not self.alive

    def call_soon(
        self,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Callback:
        handle = Callback(callback, args, context)
        if self.alive:
            self._ready.append(handle)
            if not self.in_iteration:
                self._wake(self.universe.now)
        return handle

    def call_soon_threadsafe(self, callback: Callable[..., object], *args: Any) -> Callback:
        """There is one thread; a dropped client closes its connections by this."""
        return self.call_soon(callback, *args)

    def call_later(
        self,
        delay: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Callback:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self,
        when: float,
        callback: Callable[..., object],
        *args: Any,
        context: contextvars.Context | None = None,
    ) -> Callback:
        handle = Callback(callback, args, context)
        if self.alive:
            heapq.heappush(self._timers, (when, next(self._order), handle))
            if not self.in_iteration:
                self._wake(when)
        return handle

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self._as_loop)

    def create_task(
        self, coroutine: Any, *, name: str | None = None, context: Any = None
    ) -> asyncio.Task[Any]:
        if not self.alive:
            _close_if_new(coroutine)
        return asyncio.Task(coroutine, loop=self._as_loop, name=name, context=context)

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        """Note an uncaught exception; only those that end a node are expected."""
        if isinstance(fatal_error_of(context), EngineError) and self.on_disk_error is not None:
            self.on_disk_error(context["exception"])
            return
        if self.alive and self.universe.failure is None:
            error = context.get("exception")
            self.universe.failure = error or RuntimeError(str(context.get("message")))

    async def create_server(self, factory: Any, host: Any, port: int) -> None:
        Listener(self, factory, port).serve()

    async def create_connection(
        self, factory: Any, host: Any = None, port: Any = None, **_: Any
    ) -> tuple[Any, Any]:
        return await self.network.connect(self, factory, f"{host}:{port}")


async def _resolve(host: str, port: int) -> list[Any]:
    """Return the name itself in a simulated process, where names are addresses."""
    if isinstance(asyncio.get_running_loop(), Process):
        return [(0, 0, 0, "", (host, port))]
    return await resolve_async(host, port)


dialling.resolve_async = _resolve  # a thread with a real name server has no place in virtual time


def _open_sockets(host: str, port: int, *aliases: str) -> Any:
    """Return the port itself in a simulated process, which has no sockets."""
    if isinstance(asyncio.get_running_loop(), Process):
        return port
    return listening.open_sockets(host, port, *aliases)


def _listener(sockets: Any, factory: Any, *arguments: Any, **options: Any) -> Any:
    if isinstance(loop := asyncio.get_running_loop(), Process):
        return Listener(loop, factory, sockets)
    return listening.Listener(sockets, factory, *arguments, **options)


node_port.open_sockets = _open_sockets
node_port.Listener = _listener


def _close_if_new(coroutine: Any) -> None:
    """Close a coroutine that never began, or Python warns that it was not awaited.

    One that has begun is left alone, because closing it would run its next step.
    """
    if inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) == "CORO_CREATED":
        coroutine.close()
