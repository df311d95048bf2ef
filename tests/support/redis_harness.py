"""A gateway on a cluster of one real node, and real Redis clients that connect to it."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from redis.asyncio import Redis

from kvstore.client.address import parse_url
from kvstore.redis.server import RedisServer
from tests.support.cluster_harness import Cluster, running_cluster
from tests.support.waiting import WAIT_S


class Gateways:
    """Gateways of one cluster, which know nothing of each other."""

    def __init__(self, cluster: Cluster, stack: AsyncExitStack) -> None:
        self.cluster = cluster
        self._stack = stack
        self.servers: list[RedisServer] = []

    async def open(self, spread: frozenset[int] = frozenset()) -> int:
        """Start another gateway; returns its port."""
        addresses = ",".join(site.address for site in self.cluster.sites)
        server = RedisServer(parse_url(f"kv://{addresses}", timeout=60), spread)
        port = await server.start("127.0.0.1", 0)
        self._stack.push_async_callback(server.close)
        self.servers.append(server)
        return port

    async def client(self, port: int, **options) -> Redis:
        """Return a client of a gateway."""
        timeouts = {"socket_timeout": WAIT_S, "socket_connect_timeout": WAIT_S}
        client = Redis(host="127.0.0.1", port=port, **{"protocol": 3, **timeouts, **options})
        self._stack.push_async_callback(client.aclose)
        return client


@asynccontextmanager
async def running_gateways(directory: Path, nodes: int = 1) -> AsyncIterator[Gateways]:
    """Run a cluster for gateways."""
    async with running_cluster(directory, *[""] * nodes) as cluster, AsyncExitStack() as stack:
        yield Gateways(cluster, stack)
