"""Several real nodes in one event loop, with real sockets and files, which can stop and return."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from kvstore.cluster.topology.document import Node as Member
from kvstore.cluster.topology.document import Topology
from kvstore.node.membership.founding import ClusterEntry
from kvstore.node.node import Node
from kvstore.node.startup import Startup
from kvstore.security.node_security import NodeSecurity
from kvstore.storage.datadir import DataDir
from kvstore.storage.opening import open_store
from tests.support.node_harness import CACHE_BYTES, CLUSTER_NAME, HOST, reserved_port
from tests.support.waiting import WAIT_S, until

SLOT_COUNT = 16


class Site:
    """The ports and the disk of a node, which outlive the node itself."""

    def __init__(self, name: str, port: int, http_port: int, directory: Path, zone: str) -> None:
        self.name = name
        self.port = port
        self.address = f"{HOST}:{port}"
        self.http_address = f"{HOST}:{http_port}"
        self.directory = directory
        self.zone = zone
        self.security: NodeSecurity | None = None
        self.durability = "os"
        self.node: Node
        self.up = False

    async def open(
        self,
        founders: tuple[str, ...] = (),
        *,
        join: Site | None = None,
        replaces: str = "",
        cluster: str = CLUSTER_NAME,
        rejoin: bool = False,
        restored: bool = False,
        new_cluster: bool = False,
    ) -> None:
        """Listen, without looking for the cluster yet."""
        self._disk = DataDir.open(self.directory)
        store = open_store(
            self._disk,
            asyncio.get_running_loop(),
            _disk_lost,
            engine="rocksdb",
            durability=self.durability,
            cache_bytes=CACHE_BYTES,
        )
        self.member = Member(
            self._disk.member_id, self.name, self.address, self.http_address, self.zone
        )
        entry = ClusterEntry(
            *(cluster, SLOT_COUNT, 3, founders, (join.address,) if join is not None else ()),
            replaces=replaces,
            rejoin=rejoin,
            restored=restored,
            new_cluster=new_cluster,
        )
        self._running = self.startup = Startup(
            *(self.member, entry, store.engine, store.commit, lambda _: None),
            security=self.security,
        )
        await self.startup.port.bind(HOST, self.port, "--port")
        await self.startup.port.serve()
        self.up = True

    async def enter(self) -> None:
        """Find the cluster, and start the node."""
        self._running = self.node = await Node.start(self.startup)

    async def start(self, founders: tuple[str, ...] = (), *, restored: bool = False) -> None:
        """Start a node on the existing disk."""
        await self.open(founders, restored=restored)
        await self.enter()

    async def join(self, member: Site, *, replaces: str = "", rejoin: bool = False) -> None:
        """Start a node that joins the cluster through a member."""
        await self.open(join=member, replaces=replaces, rejoin=rejoin)
        async with asyncio.timeout(WAIT_S):
            await self.enter()

    async def stop(self) -> None:
        """Stop the node and keep its disk."""
        if self.up:
            self.up = False
            await self._running.close()
            self._disk.close()

    @property
    def topology(self) -> Topology:
        """The newest topology that the node knows."""
        return self.node.topology


class Cluster:
    """The sites, and the nodes that run on them."""

    def __init__(self, directory: Path, stack: AsyncExitStack) -> None:
        self.directory = directory
        self._stack = stack
        self.sites: list[Site] = []

    def add(self, zone: str = "", *, name: str = "") -> Site:
        """Return a new site with an empty disk."""
        name = name or f"n{len(self.sites) + 1}"
        port, http_port = (self._stack.enter_context(reserved_port()) for _ in range(2))
        return self.register(Site(name, port, http_port, self.directory / name, zone))

    def moved(self, site: Site) -> Site:
        """Return a site with the same disk and new addresses."""
        new = self.add(site.zone)
        new.name, new.directory = site.name, site.directory
        return new

    def wiped(self, site: Site) -> Site:
        """Return a site with the same addresses and an empty disk."""
        port, http_port = site.port, int(site.http_address.rpartition(":")[2])
        return self.register(
            Site(site.name, port, http_port, self.directory / f"{site.name}-new", site.zone)
        )

    def register(self, site: Site) -> Site:
        """Remember the site, so that its node is stopped in the end."""
        self._stack.push_async_callback(site.stop)
        self.sites.append(site)
        return site

    @property
    def up(self) -> list[Site]:
        """The sites whose node runs."""
        return [site for site in self.sites if site.up]


@asynccontextmanager
async def running_cluster(
    directory: Path, *zones: str, security: Callable[[], NodeSecurity] | None = None
) -> AsyncIterator[Cluster]:
    """Run a cluster that serves, with one node for each given zone."""
    async with AsyncExitStack() as stack:
        cluster = Cluster(directory, stack)
        for zone in zones:
            cluster.add(zone).security = security() if security is not None else None
        founders = tuple(site.address for site in cluster.sites)
        for site in cluster.sites:
            await site.open(founders)
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(*(site.enter() for site in cluster.sites))
            await asyncio.gather(*(site.node.wait_ready() for site in cluster.sites))
        yield cluster


async def all_at(cluster: Cluster, topology: Topology) -> None:
    """Wait until every running node has adopted this topology."""
    await until(
        lambda: all(site.node.topology == topology for site in cluster.up),
        f"all nodes at epoch {topology.epoch}",
    )


def _disk_lost(error: Exception) -> None:
    raise AssertionError("the disk failed") from error
