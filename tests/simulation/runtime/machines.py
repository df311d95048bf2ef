"""Simulated machines for nodes and clients, which run the production code."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, NamedTuple, cast

from kvstore.client.aio import AsyncClient
from kvstore.client.core import ClientCore
from kvstore.client.routing import NOBODY, RoutingTable
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.topology.document import Node as Member
from kvstore.errors import SetupError
from kvstore.node.membership.founding import ClusterEntry, NoMember
from kvstore.node.membership.old_copies import OldCopy
from kvstore.node.node import Node, NodeOptions
from kvstore.node.startup import Startup
from kvstore.storage.disk_space import DiskSpace
from kvstore.storage.engine import EngineError, EngineSyncError
from tests.simulation.runtime.disk import RESERVE_BYTES, Disk, DiskCommit
from tests.simulation.runtime.network import Network
from tests.simulation.runtime.process_loop import Process, Universe

PORT, HTTP_PORT = 7401, 8401
SPARES = 2
"""Number of machines that may join."""
WALL_MS = 1_700_000_000_000


class SimClock:
    """A monotonic clock, and a wall clock that may be wrong; see `kvstore.node.clock.Clock`."""

    def __init__(self, universe: Universe) -> None:
        self.seconds: Callable[[], float] = lambda: universe.now
        """The true time. A machine replaces it by the time of its process."""
        self.cpu_seconds: Callable[[], float] = lambda: 0.0
        """Without a simulated CPU (`tests.simulation.runtime.cpu`), every pause is a freeze."""
        self.skew_ms = 0

    def now_ms(self) -> int:
        return 1 + int(self.seconds() * 1_000)

    def cpu_ms(self) -> int:
        return int(self.cpu_seconds() * 1_000)

    def unix_ms(self) -> int:
        return WALL_MS + self.skew_ms + int(self.seconds() * 1_000)


class MachineSettings(NamedTuple):
    """Settings that all machines share."""

    slot_count: int
    sync_seconds: float
    slow_sync_chance: float
    scrub_bytes_per_s: int
    key_log_bytes: int | None = None
    key_log_minutes: float = 10
    copies: int = 3
    read_seconds: float = 0.0


class Machine:
    """The machine of one node. Its disk and its clock survive the process.

    Args:
        universe: The virtual time.
        network: The virtual network.
        number: Its name is ``n`` and this number.
        founders: Number of machines that found the cluster; further ones join it.
        world: Settings that the seed drew.
        rng: The source of all randomness on this machine.
    """

    def __init__(
        self,
        universe: Universe,
        network: Network,
        number: int,
        founders: int,
        world: MachineSettings,
        rng: Random,
    ) -> None:
        self.universe, self.network = universe, network
        self.host = f"n{number}"
        self.id = number
        self.rng = rng
        self.settings = world
        self.clock = SimClock(universe)
        self.process: Process | None = None
        self.node: Node | None = None
        """None also while the process looks for its cluster."""
        self.starts = 0
        self.started_at = 0.0
        self.replaces = ""
        """The node that this one replaces when it joins with a new disk: its former self."""
        self.joins = number > founders
        self.out = self.joins
        """Whether the machine is outside the cluster, and not started."""
        self.start_is_due = False
        self.stays_down = False
        """Whether the operator does not start it, although it is a member."""
        self.founders = tuple(f"n{n}:{PORT}" for n in range(1, founders + 1))
        self.everyone = tuple(f"n{n}:{PORT}" for n in range(1, founders + SPARES + 1))
        """Addresses that it asks to join: an operator knows where members are."""
        self.disk = self._new_disk()

    def _new_disk(self) -> Disk:
        settings = self.settings
        return Disk(
            self.rng, settings.sync_seconds, settings.slow_sync_chance, settings.read_seconds
        )

    def new_disk(self) -> None:
        """Replace the disk by an empty one, and so the member by a new one (R12, R16)."""
        assert self.process is None
        lasting_sync_s = self.disk.lasting_sync_s
        self.disk = self._new_disk()
        self.disk.lasting_sync_s = lasting_sync_s
        self.id += 100
        self.joins = True

    def start(self) -> None:
        """Start a new process on the disk as it is."""
        assert self.process is None
        self.starts += 1
        self.disk.take_copy()
        self.started_at = self.universe.now
        self.network.host_is_back(self.host)
        process = self.process = self._new_process()
        self.clock.seconds = process.time
        self.disk.process = process
        process.on_disk_error = self._disk_failed
        process.run_within(lambda: self._boot(process))

    def _new_process(self) -> Process:
        return Process(self.universe, self.network, self.host)

    def _boot(self, process: Process) -> None:
        address = f"{self.host}:{PORT}"
        member = Member(self.id, self.host, address, f"{self.host}:{HTTP_PORT}", "", 1.0)
        disk, settings = self.disk, self.settings
        join = tuple(a for a in self.everyone if a != address) if self.joins else ()
        startup = self._startup = Startup(
            member,
            ClusterEntry(
                *("sim", settings.slot_count, settings.copies),
                *(() if self.joins else self.founders, join),
                replaces=self.replaces,
            ),
            disk.engine,
            DiskCommit(disk, process, self._disk_failed),
            lambda _: None,
            clock=self.clock,
            rng=Random(self.rng.getrandbits(64)),
            offload=partial(_beside, disk),
        )
        space = DiskSpace(Path(self.host), RESERVE_BYTES, lambda: disk.free_bytes)

        async def serve() -> None:
            await startup.port.bind(self.host, PORT, "--port")  # as in `kvstore.server.process`
            if not (is_founded := startup.is_founded):
                await startup.port.serve()
            options = NodeOptions(
                scrub_bytes_per_s=settings.scrub_bytes_per_s,
                key_log_bytes=settings.key_log_bytes,
                key_log_minutes=settings.key_log_minutes,
            )
            self.node = await Node.start(startup, space=space, options=options)
            if is_founded:
                await startup.port.serve()

        def started(task: asyncio.Task[None]) -> None:
            if task.cancelled() or self.process is not process:
                return
            error = task.exception()
            if isinstance(error, SetupError):  # like the command, it says why and ends
                self.universe.note("not started", self.host, error)
                self.crash(silently=False)
                if "has left" in str(error):  # it learned of its removal before it was killed
                    self.out = True
                elif isinstance(error, OldCopy | NoMember):
                    self.disk.lost = True  # an operator replaces it like a lost disk
                else:
                    self.replaces = "" if self.replaces else self.host  # as the message advises
            elif isinstance(error, EngineError):
                self._disk_failed(error)
            elif error is not None:
                raise error

        self._starting = process.create_task(serve())
        self._starting.add_done_callback(started)

    def _disk_failed(self, error: Exception) -> None:
        """End the process after a failed sync, as `kvstore.server.process` does."""
        self.universe.note("disk failed", self.host, error)
        self.disk.lost = isinstance(error, EngineSyncError)
        self.crash(silently=False)

    def crash(self, *, silently: bool) -> None:
        """Kill the process (kill -9), or silently the whole machine (a power cut)."""
        process, self.process, self.node = self.process, None, None
        if process is not None:
            process.kill()
            self.network.host_died(process, silently=silently)
            self.disk.crash()

    def stop(self) -> None:
        """Stop the node properly (SIGTERM); the process ends when the node has closed."""
        process = self.process
        if process is None or process.paused:
            return

        async def end() -> None:
            if self.node is None:
                self._starting.cancel()
                await self._startup.close()
            else:
                await self.node.retire()
                await self.node.close()
                self.node = None  # the checkers cannot read its store any more

        def gone(_: asyncio.Task[None]) -> None:
            if self.process is process:
                self.crash(silently=False)

        process.spawn(end()).add_done_callback(gone)

    @property
    def running(self) -> bool:
        """Whether there is a process, paused or not."""
        return self.process is not None


async def _beside[T](disk: Disk, function: Callable[..., T], *arguments: Any) -> T:
    """Compute at once what a real node computes in a thread; only files take their time."""
    await asyncio.sleep(0)
    result = function(*arguments)
    files = disk.engine.files
    if function == files.write:
        await asyncio.sleep(disk.next_sync_seconds())
        files.sync(cast("list[bytes]", result))
    return result


class Balanced(RoutingTable):
    """A routing table that does not know which node leads a slot."""

    def resolve(self, primary: str, now: float, *, not_again: str = NOBODY) -> str:
        return super().resolve(NOBODY, now, not_again=not_again)


class Caller:
    """A process with one asyncio client.

    Args:
        universe: The virtual time.
        network: The virtual network.
        number: Its name is ``c`` and this number.
        nodes: Number of machines that founded the cluster: the seeds of the client.
        timeout_s: Time limit of a call.
        rng: The source of all randomness of this client.
        balanced: Ask any node, as behind a load balancer, so that most requests are forwarded.
    """

    def __init__(
        self,
        universe: Universe,
        network: Network,
        number: int,
        nodes: int,
        timeout_s: float,
        rng: Random,
        *,
        balanced: bool = False,
    ) -> None:
        self.host = f"c{number}"
        self.rng = rng
        self.process = process = Process(universe, network, self.host)
        seeds = [f"n{n}:{PORT}" for n in range(1, nodes + 1)]
        self.rng.shuffle(seeds)

        def make() -> AsyncClient:
            core = ClientCore(seeds, now=process.time, chance=self.rng)
            core.client_id = self.rng.getrandbits(64)
            if balanced:
                core.table = Balanced(seeds)
            transport = StreamTransport(connect_timeout=2.0, now=process.time)
            transport._finalizer.detach()  # simulated processes end without closing their clients
            return AsyncClient(core, transport, timeout=timeout_s)

        self.client = process.run_within(make)
