"""Sends requests to one chosen node of a cluster in this process."""

import asyncio

import msgspec

from kvstore.cluster.operations import Operation
from kvstore.cluster.placement.slots import slot_of
from kvstore.wire.protocol import Request, Response
from tests.support.cluster_harness import SLOT_COUNT, Cluster, Site
from tests.support.waiting import WAIT_S, until

RAW = msgspec.Raw(msgspec.msgpack.encode("value"))


def key_led_by(site: Site) -> bytes:
    """Return a key of a slot that this site's node leads."""
    led = {number for number, _ in site.node.table.led()}
    return next(key for n in range(999) if slot_of(key := b"k%d" % n, SLOT_COUNT) in led)


async def ask(site: Site, op: Operation, timeout_ms: int = 5_000) -> Response:
    async with asyncio.timeout(WAIT_S):
        return await site.node.submit(Request(1, 7, 1, False, timeout_ms, 0, [op], []))


async def wait_balanced(cluster: Cluster) -> None:
    await until(
        lambda: all(sum(1 for _ in site.node.table.led()) >= 3 for site in cluster.sites),
        "every node leads its part",
    )
