"""The asyncio clients of ringkv, Redis Cluster and etcd, as YCSB's workloads use them."""

from __future__ import annotations

from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import kvstore
from kvstore.cli.local.local_cluster import HOST
from scripts.common.cluster import CLIENT_TIMEOUT_S
from scripts.compare.etcd import get_request, put_request
from scripts.compare.redis_phases import CONNECTIONS_MAX, redis_asyncio, with_wait
from scripts.compare.ycsb_workloads import SORTED

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from scripts.compare.etcd import Etcd
    from scripts.compare.redis_cluster import RedisCluster
    from scripts.compare.ringkv import RingKV
    from scripts.compare.ycsb_workloads import YcsbClient

REDIS_INDEX: Final = f"{SORTED}index"
"""Redis does not sort its keys. As in YCSB's own client, a sorted set has their names."""


class RingKVClient:
    """A `YcsbClient` for ringkv."""

    def __init__(self, db: kvstore.AsyncClient) -> None:
        self._db = db

    async def get(self, key: str) -> bytes | None:
        """Read a value."""
        found: bytes | None = await self._db.get(key)
        return found

    async def put(self, key: str, value: bytes) -> None:
        """Write a value."""
        await self._db.put(key, value)

    put_sorted = put

    async def scan(self, start: str, count: int) -> list[bytes]:
        """Scan a range."""
        return [value async for _, value in self._db.scan(SORTED, start=start, limit=count)]


class RedisClient:
    """A `YcsbClient` for Redis Cluster. With ``waits``, each write waits for a replica."""

    def __init__(self, client: Any, *, waits: bool) -> None:
        self._client = client
        self._waits = waits

    async def get(self, key: str) -> bytes | None:
        """Send a GET."""
        found: bytes | None = await self._client.get(key)
        return found

    async def put(self, key: str, value: bytes) -> None:
        """Send a SET."""
        if self._waits:
            await with_wait(self._client, key, self._client.pipeline().set(key, value))
        else:
            await self._client.set(key, value)

    async def put_sorted(self, key: str, value: bytes) -> None:
        """Send SET and ZADD in one pipeline."""
        pipeline = self._client.pipeline().set(key, value).zadd(REDIS_INDEX, {key: 0})
        await (with_wait(self._client, key, pipeline) if self._waits else pipeline.execute())

    async def scan(self, start: str, count: int) -> list[bytes]:
        """Ask the index for the keys, and then read them with one MGET."""
        keys = await self._client.zrangebylex(REDIS_INDEX, f"[{start}", "+", 0, count)
        return list(await self._client.mget(keys))


class EtcdClient:
    """A `YcsbClient` for etcd's gRPC service."""

    def __init__(self, kv: Any) -> None:
        self._kv = kv

    async def get(self, key: str) -> bytes | None:
        """Read a range of one key."""
        found = (await self._kv.Range(get_request(key))).kvs
        return found[0].value if found else None

    async def put(self, key: str, value: bytes) -> None:
        """Write a value."""
        await self._kv.Put(put_request(key, value))

    put_sorted = put

    async def scan(self, start: str, count: int) -> list[bytes]:
        """Read a range with a limit."""
        request = get_request(start, range_end=f"{SORTED}~".encode(), limit=count)
        return [found.value for found in (await self._kv.Range(request)).kvs]


@asynccontextmanager
async def connect_ringkv(store: RingKV) -> AsyncIterator[YcsbClient]:
    """Connect to the cluster."""
    async with kvstore.connect_async(store.cluster.url, timeout=CLIENT_TIMEOUT_S) as db:
        yield RingKVClient(db)


@asynccontextmanager
async def connect_redis(store: RedisCluster, *, waits: bool) -> AsyncIterator[YcsbClient]:
    """Connect to the masters."""
    cluster = redis_asyncio.RedisCluster(HOST, store.port, max_connections=CONNECTIONS_MAX)
    async with cluster as client:
        yield RedisClient(client, waits=waits)


@asynccontextmanager
async def connect_etcd(store: Etcd) -> AsyncIterator[YcsbClient]:
    """Connect to the leader."""
    async with store.connect() as kv:
        yield EtcdClient(kv)
