"""Opening and closing the node of an embedded store: a single member without ports, on a thread.

A quorum is one node, and a write takes one fsync. The directory is locked: only one process can use
it at a time. A store that is not closed explicitly closes when it is garbage-collected, or at exit.

When its disk fails or an invariant is broken, a node's process ends (`kvstore.server.process`).
Here the process belongs to the user's program, so only the store ends: from then on nothing is
written or acknowledged, and every call says why.
"""

import asyncio
import atexit
import os
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final
from weakref import WeakMethod, WeakSet

from kvstore.cluster.topology.document import NO_ADDRESSES
from kvstore.cluster.topology.document import Node as Member
from kvstore.common.tasks import shielded, start_awaited
from kvstore.embedded.forked import FORKED
from kvstore.embedded.thread import CallTimedOut, LoopThread
from kvstore.errors import ClientClosed, SetupError, Unavailable
from kvstore.node.garbage_collection import GarbageCollection
from kvstore.node.membership.founding import ClusterEntry
from kvstore.node.node import Node, NodeOptions
from kvstore.node.recovery import stored_topology
from kvstore.node.startup import Startup
from kvstore.node.tasks import fatal_error_of, report_fault
from kvstore.storage.datadir import DataDir, random_member_id
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.engine import DirectoryMoved, EngineError, EngineSyncError, TableDamage
from kvstore.storage.opening import Store, memory_store, open_store
from kvstore.system.forks import after_fork_in_child

if TYPE_CHECKING:
    import socket
    from collections.abc import Callable
    from pathlib import Path
    from typing import Any

    from kvstore.cluster.ballot import NodeId
    from kvstore.embedded.transport import EmbeddedLinks
    from kvstore.storage.engine import Engine


NAME: Final = "embedded"
CLUSTER_NAME: Final = "ringkv"
SLOT_COUNT: Final = 64
"""Default number of slots of an embedded store. Slots spread load over nodes, so a single node
needs few, and it opens faster with few."""

CACHE_BYTES: Final = 64 * 1_048_576
START_TIMEOUT_S: Final = 60.0
UNDO_TIMEOUT_S: Final = 10.0
"""Maximum seconds that a failed or interrupted `open` or `close` waits for the engine to close."""

FINALIZER_WAIT_S: Final = 2.0
"""Maximum seconds that ``__del__`` waits for an unreferenced store to close. Closing usually takes
a few milliseconds."""

PYTHON_IS_ENDING: Final = (
    "Python is shutting down. Use the store in an atexit function, not in __del__"
)

_closing: Final[list[threading.Thread]] = []
"""Threads that are closing garbage-collected stores. The next `open` joins them."""
after_fork_in_child(_closing.clear)


def wait_for_dropped_stores() -> None:
    """Wait until all garbage-collected stores have closed, so that their directories are free."""
    while _closing:
        _closing.pop().join()


class EmbeddedNode:
    """Runs a node on a thread of its own, until it is closed or fails.

    Without a `path`, the node keeps its data in memory. `slot_count` applies only to a new store.
    """

    def __init__(
        self,
        path: Path | None,
        durability: str,
        disk_reserve_bytes: int | None = None,
        slot_count: int | None = None,
        *,
        ordered_index: bool = True,
    ) -> None:
        self._ordered_index = ordered_index
        self._disk_reserve_bytes = disk_reserve_bytes
        self.process = os.getpid()
        self.failure = ""
        self.is_shared = False
        """Whether clients may outlive this process. The owner of a shared store sets it."""
        self.is_closed = True  # until it is open
        self._first_close = threading.Lock()
        """Taken by the first call of `close`, and never released."""
        self.links: WeakSet[EmbeddedLinks] = WeakSet()
        """The connections of watches, which close with the store."""
        self._directory = None if path is None else DataDir.open(path)
        self._disk_task: asyncio.Task[Any] | None = None
        """The task that opens the store or collects its garbage. A failure cancels it."""
        self._running: Node | None = None
        self._closing_node: asyncio.Task[None] | None = None
        try:
            self.thread = LoopThread(NAME)
        except BaseException:
            self._unlock()
            raise
        self._loop = self.thread.loop
        self._loop.set_exception_handler(_weakly(self._uncaught))
        try:
            start = partial(self._start, durability, slot_count or SLOT_COUNT)
            self.node = self.thread.call(start, START_TIMEOUT_S)
        except BaseException as error:
            try:
                self._mark_if_bad_block(error.__cause__ if isinstance(error, SetupError) else error)
                with suppress(CallTimedOut):
                    self.thread.call(self._undo_start, UNDO_TIMEOUT_S)
            finally:
                self._stop()
            if self.failure:
                raise SetupError(self.failure) from error
            if isinstance(error, CallTimedOut):
                raise SetupError(
                    f"the store in {path} did not open within {START_TIMEOUT_S:g} s: is its disk "
                    "overloaded? Nothing is lost; try again"
                ) from error
            raise
        self.is_closed = False
        # The engine's thread must end before Python does.
        self._at_exit = _after_exit_functions(_weakly(self.close))

    def __del__(self) -> None:
        """Close a store that is garbage-collected without having been closed.

        The closing may finish in the background. The next `open` waits for it.
        """
        if not self.is_closed and self.process == os.getpid():
            # Garbage collection can happen at any moment, even in the store's own thread or while a
            # caller holds a lock that the store needs. So a separate thread closes the store, and
            # this method waits for it only briefly, if at all.
            closing = threading.Thread(target=self.close, name="closing")
            _closing.append(closing)
            closing.start()
            if not self.thread.is_current:
                closing.join(FINALIZER_WAIT_S)

    def serve(self, sock: socket.socket) -> None:
        """Serve a client in another process, over a connected socket."""
        self.thread.call(partial(self.node.port.adopt, sock), START_TIMEOUT_S)

    @property
    def connections(self) -> int:
        """The number of open connections from clients in other processes."""
        count: int = self.node.port.connections
        return count

    @property
    def slot_count(self) -> int:
        """The store's number of slots."""
        return self.node.table.slot_count - 1  # without the system slot

    def is_open(self) -> bool:
        """Return whether the embedded store is open, that is, has not been closed.

        Raises:
            ClientClosed: the caller is a forked child of the process that opened the store, or the
                interpreter is shutting down.
        """
        if sys.is_finalizing():
            raise ClientClosed(f"the store is closed: {PYTHON_IS_ENDING}")
        if self.process != os.getpid():
            raise ClientClosed(FORKED)
        return not self.is_closed

    def check(self) -> None:
        """Raise an error if the store has stopped after a failure.

        Raises:
            Unavailable: the store has failed; the message says why.
        """
        if self.failure:
            raise Unavailable(self.failure)

    def close(self, *, collects: bool = True) -> None:
        """Stop the node and unlock the directory. With `collects`, first free unused disk space."""
        if self.process != os.getpid() or sys.is_finalizing():
            return
        if not self._first_close.acquire(blocking=False):
            return
        try:
            self.is_closed = True
            atexit.unregister(self._at_exit)
            for links in list(self.links):
                links.close()
            self.thread.call(partial(self._collect_and_close, collects=collects), START_TIMEOUT_S)
        except CallTimedOut:
            raise TimeoutError(f"the store did not close within {START_TIMEOUT_S:g} s") from None
        except EngineError:
            if not self.failure:  # otherwise callers know the reason, and RocksDB repeats it
                raise
        except BaseException:  # an interrupt ends the collection, but the engine must still close
            with suppress(CallTimedOut, EngineError):
                self.thread.call(self._close_node, UNDO_TIMEOUT_S)
            raise
        finally:
            self._stop()

    async def _collect_and_close(self, *, collects: bool) -> None:
        try:
            if collects and self._directory is not None and not self.failure:
                self.node.stop_garbage_collection()
                collection = self._garbage.collect_at_close(
                    self.node.core.wake, is_shared=self.is_shared
                )
                self._disk_task = start_awaited(collection)
                await asyncio.wait([self._disk_task])
                if not self._disk_task.cancelled():
                    self._disk_task.result()
        finally:
            await self._close_node()

    async def _close_node(self) -> None:
        """Close the node once, and wait for that. If the wait is cancelled, the closing goes on."""
        if self._disk_task is not None and self._disk_task.cancel():
            await asyncio.wait([self._disk_task])
        if self._closing_node is None:
            self._closing_node = start_awaited(self.node.close())
        await shielded(self._closing_node)

    def _stop(self) -> None:
        try:
            self.thread.stop()
        finally:
            self._unlock()

    def _unlock(self) -> None:
        if self._directory is not None:
            self._directory.close()

    def _open_store(self, durability: str) -> tuple[Store, NodeId, DiskSpace | None]:
        """Open the engine. Return it with the node's id and the monitor of its disk, if any."""
        directory = self._directory
        on_disk_lost = _weakly(self._disk_lost)
        if directory is None:
            return memory_store(self._loop, on_disk_lost), random_member_id(), None
        store = open_store(
            directory,
            self._loop,
            on_disk_lost,
            engine="rocksdb",
            durability=durability,
            cache_bytes=CACHE_BYTES,
            is_embedded=True,
        )
        space = DiskSpace(
            directory.path,
            self._disk_reserve_bytes,
            setting="disk_reserve_bytes",
            merge_bytes=store.engine.merge_bytes,
        )
        return store, directory.member_id, space

    async def _start(self, durability: str, slot_count: int) -> Node:
        self._disk_task = asyncio.current_task()
        store, member_id, space = self._open_store(durability)
        member = Member(member_id, NAME, *NO_ADDRESSES)
        try:
            cluster_name = self._cluster_name(store.engine)
        except BaseException:
            await store.commit.close()
            store.engine.close()
            raise
        entry = ClusterEntry(cluster_name, slot_count, is_name_given=False)
        startup = Startup(
            member, entry, store.engine, store.commit, lambda _: None, offload=offload
        )
        node = None
        try:
            options = NodeOptions(ordered_index=self._ordered_index)
            node = await Node.start(startup, space=space, options=options)
            self._running = node
            self._garbage = GarbageCollection(
                node.id, startup.deps, node, node.table, node.snapshots.participant
            )
            await node.wait_ready()
        except BaseException:
            await (startup if node is None else node).close()
            raise
        self._disk_task = None
        return node

    async def _undo_start(self) -> None:
        """Close the engine after a failed or interrupted `open`, so that it can be opened again."""
        if self._disk_task is not None:  # a cancelled `_start` may still be closing it
            await asyncio.wait([self._disk_task])
        if self._disk_task is None and self._running is not None:  # `_start` has succeeded
            await self._running.close()

    def _cluster_name(self, engine: Engine) -> str:
        """Return the cluster name that is stored in the data directory, or the default name.

        The stored name may differ from the default if `kvstore serve` created the directory.

        Raises:
            SetupError: the directory belongs to a cluster of several nodes.
        """
        topology = stored_topology(engine)
        if topology is None or self._directory is None:
            return CLUSTER_NAME
        # Checked before the node starts, because the node's own errors mention the flags of
        # `kvstore serve`.
        if len(topology.nodes) > 1:
            raise SetupError(
                f"{self._directory.path} holds one node's part of a cluster of "
                f"{len(topology.nodes)}: it cannot be opened alone. Start the node with "
                "`kvstore serve` and use kvstore.connect, or choose another directory. If the "
                "others are lost, `kvstore dump --data-dir` reads it"
            )
        return topology.cluster_name

    def _disk_lost(self, error: Exception) -> None:
        if isinstance(error, AssertionError):  # raised by a callback after a sync
            report_fault(error)
            return
        if isinstance(error, EngineSyncError) and self._directory is not None:
            self._directory.mark_lost(str(error))
            self._fail(f"the disk failed, this store is closed to protect your data: {error}")
            return
        if isinstance(error, DirectoryMoved):
            self._fail(f"this store has stopped: {error}, and open it again afterwards")
            return
        advice = "open it again to continue"
        if self._mark_if_bad_block(error):
            advice += ". That rebuilds the store, unless a rebuild would lose data"
        self._fail(f"a write failed, this store is closed; {advice}: {error}")

    def _mark_if_bad_block(self, error: BaseException | None) -> bool:
        """Request a rebuild if the error is a damaged table file; return whether it did."""
        directory = self._directory
        return isinstance(error, TableDamage) and bool(directory and directory.mark_bad_block())

    def _uncaught(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        """Log an uncaught exception; stop the store if it is a disk error or a broken invariant."""
        if self.failure:  # a consequence of an earlier failure
            return
        error = fatal_error_of(context)
        if not isinstance(error, DirectoryMoved):  # a traceback would add nothing to its message
            loop.default_exception_handler(context)
        if isinstance(error, EngineError):  # a write in the middle of a tick has failed
            self._disk_lost(error)
        elif error is not None:
            self._fail(
                "an invariant does not hold, this store is closed to protect your data: please"
                " report this bug, with the log"
            )

    def _fail(self, why: str) -> None:
        """Stop the store after a fatal error, so that nothing more is written or acknowledged.

        Writes that are buffered in the current event loop iteration are discarded too (rule 12 of
        `protocol.md`).
        """
        self.failure = why
        if self._disk_task is not None:
            self._disk_task.cancel()
        if self._running is not None:
            self._running.core.close()
            self._running.store.finish_batch()  # otherwise the next scan would write it
            self._running.stop_serving()


async def offload[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a blocking function in a worker thread, or directly if Python is shutting down.

    Python shuts its thread pools down early, while other threads and `atexit` functions may still
    use the store.

    The thread ends with the call. A child that is forked without hooks would wait for ever, at its
    exit, for the idle threads of a lasting pool.
    """
    pool = ThreadPoolExecutor(1, "offload")
    try:
        called = asyncio.get_running_loop().run_in_executor(pool, function, *arguments)
    except RuntimeError as error:
        if "shutdown" not in str(error):
            raise
    else:
        pool.shutdown(wait=False)
        return await called
    await asyncio.sleep(0)
    return function(*arguments)


class _OnRelease:
    """Calls a function when the last reference to this object is gone."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __del__(self) -> None:
        self._function()


def _after_exit_functions(function: Callable[[], None]) -> Callable[[object], None]:
    """Arrange for `function` to be called at exit, after all `atexit` functions.

    This is used to close a store, which the program's own `atexit` functions may still need.

    Returns a handle for `atexit.unregister`. The call cannot be cancelled, only made early:
    unregistering releases an object whose finalizer calls `function`.
    """

    def keep(_argument: object) -> None:
        pass

    # `atexit` calls functions in reverse order of registration, so registering `function` would run
    # it too early. Instead, the finalizer of the argument calls it. `atexit` releases such
    # arguments only after its last call, while threads are still running.
    atexit.register(keep, _OnRelease(function))
    return keep


def _weakly(method: Callable[..., None]) -> Callable[..., None]:
    """Wrap a bound method in a weak reference. The wrapper does nothing once the object is gone."""
    reference = WeakMethod(method)

    def call(*arguments: Any) -> None:
        alive = reference()
        if alive is not None:
            alive(*arguments)

    return call
