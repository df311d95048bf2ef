"""Watches of a client that reaches the nodes only at the addresses in its URL."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from kvstore.client import AsyncClient, AsyncWatch, ClientCore
from kvstore.client.transport.streams import StreamTransport
from kvstore.cluster.placement.slots import slot_of
from kvstore.http.cluster_client import ClusterClient
from kvstore.node import watch_relay
from kvstore.node.watching import HEARTBEAT_MS
from tests.support.cluster_harness import SLOT_COUNT, Cluster, running_cluster
from tests.support.narrow_link import narrow_link
from tests.support.node_harness import HOST
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


def outside(cluster: Cluster, tunnels: int) -> AsyncClient:
    """Return a client behind a port mapping to this many of the nodes."""
    mapped = {f"tunnel:{n + 1}": cluster.sites[n].address for n in range(tunnels)}

    async def dial(make: Callable[[], Any], address: str) -> Any:
        if address not in mapped:
            raise ConnectionRefusedError
        host, _, port = mapped[address].rpartition(":")
        return (await asyncio.get_running_loop().create_connection(make, host, int(port)))[1]

    transport = StreamTransport(connect_timeout=2, dial=dial)
    return AsyncClient(ClientCore(list(mapped)), transport, timeout=30)


async def values(watch: AsyncWatch, count: int) -> set[int]:
    """Return the values of the next events."""
    async with asyncio.timeout(WAIT_S):
        return {(await anext(watch)).value for _ in range(count)}


@pytest.mark.parametrize("tunnels", [1, 3])
@pytest.mark.long
async def test_a_watch_goes_through_the_nodes_of_the_url(tmp_path: Path, tunnels: int) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, _, last = (site.node for site in cluster.sites)
        async with outside(cluster, tunnels) as db, db.watch("k", timeout=30) as watch:
            await db.put_many({f"k{n}": n for n in range(4 * SLOT_COUNT)})
            assert await values(watch, 4 * SLOT_COUNT) == set(range(4 * SLOT_COUNT))
            led = {slot for slot in range(SLOT_COUNT) if first.leader_of(slot) == last.id}
            await cluster.sites[2].stop()
            await until(
                lambda: all(first.leader_of(slot) not in (None, last.id) for slot in led),
                "its slots have new primaries",
            )
            await db.put_many({f"k{n}": -n for n in range(1, 4 * SLOT_COUNT)})
            assert await values(watch, 4 * SLOT_COUNT - 1) == {-n for n in range(1, 4 * SLOT_COUNT)}
        await until(lambda: not first._relay._tasks, "nothing is relayed any more")


async def test_waiters_have_their_own_limit_of_relays(tmp_path: Path, monkeypatch) -> None:
    async with (
        running_cluster(tmp_path, "", "", "") as cluster,
        outside(cluster, 1) as db,
        db.watch("room:"),
    ):
        monkeypatch.setattr(watch_relay, "RELAYS_MAX", len(cluster.sites[0].node._relay._tasks))
        async with db.watch("lock:") as watch:
            await db.put("lock:a", 1)
            assert await values(watch, 1) == {1}


@pytest.mark.long
async def test_a_watch_goes_on_after_a_node_has_handed_over_its_slots(tmp_path: Path) -> None:
    """That node still sends heartbeats, although the relay expects nothing more from it."""
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, _, last = (site.node for site in cluster.sites)
        async with outside(cluster, 1) as db, db.watch("k", timeout=30) as watch:
            await last.retire()
            await until(
                lambda: all(first.leader_of(slot) != last.id for slot in range(SLOT_COUNT)),
                "its slots have new primaries",
            )
            assert await watch.poll(3 * HEARTBEAT_MS / 1_000) is None
            await db.put_many({f"k{n}": n for n in range(4 * SLOT_COUNT)})
            assert await values(watch, 4 * SLOT_COUNT) == set(range(4 * SLOT_COUNT))


@pytest.mark.long
async def test_a_watch_reconnects_if_its_relay_fails(tmp_path: Path, monkeypatch) -> None:
    reported = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: reported.append(context))
    ended_slots = watch_relay._ended_slots

    def fail_once(_):
        monkeypatch.setattr(watch_relay, "_ended_slots", ended_slots)
        raise RuntimeError("planted")

    async with (
        running_cluster(tmp_path, "", "", "") as cluster,
        outside(cluster, 1) as db,
        db.watch("k", timeout=30) as watch,
    ):
        monkeypatch.setattr(watch_relay, "_ended_slots", fail_once)
        await db.put_many({f"k{n}": n for n in range(4 * SLOT_COUNT)})
        assert await values(watch, 4 * SLOT_COUNT) == set(range(4 * SLOT_COUNT))
    assert [str(context["exception"]) for context in reported] == ["planted"]


@pytest.mark.long
async def test_a_long_value_is_relayed_over_a_slow_link(tmp_path, monkeypatch) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, _, last = cluster.sites
        keys = (f"{{{n}}}" for n in range(1_000))
        key = next(
            key
            for key in keys
            if first.node.leader_of(slot_of(key.encode(), SLOT_COUNT)) == last.node.id
        )
        async with narrow_link(last.port) as link, outside(cluster, 1) as db:
            monkeypatch.setattr(first.node._relay, "_address_of", lambda _: f"{HOST}:{link.port}")
            link.bytes_per_s = 200_000
            async with db.watch(key, timeout=30) as watch:
                await db.put(key, bytes(900_000))
                assert await values(watch, 1) == {bytes(900_000)}
            assert link.carried_bytes < 1_000_000


def cut_off_from(cluster: Cluster, unreachable: set[str]) -> AsyncClient:
    """Return a client whose new connections to these addresses are refused."""

    async def dial(make: Callable[[], Any], address: str) -> Any:
        if address in unreachable:
            raise ConnectionRefusedError
        host, _, port = address.rpartition(":")
        return (await asyncio.get_running_loop().create_connection(make, host, int(port)))[1]

    transport = StreamTransport(connect_timeout=2, dial=dial)
    return AsyncClient(ClientCore([cluster.sites[0].address]), transport, timeout=WAIT_S)


@pytest.mark.long
async def test_a_relay_ends_once_the_client_reaches_the_primary_again(tmp_path: Path) -> None:
    def relays() -> int:
        return sum(len(site.node._relay._tasks) for site in cluster.sites)

    async with running_cluster(tmp_path, "", "", "") as cluster:
        unreachable = {cluster.sites[2].address}
        async with cut_off_from(cluster, unreachable) as db, db.watch("k") as watch:
            assert relays()
            unreachable.clear()
            written = 0
            async with asyncio.timeout(WAIT_S):
                while relays():
                    keys = range(written, written + SLOT_COUNT)
                    await db.put_many({f"k{n}": n for n in keys})
                    assert await values(watch, SLOT_COUNT) == set(keys)
                    assert await watch.poll(0.3) is None
                    written += SLOT_COUNT
            await db.put_many({f"k{n}": n for n in range(4 * SLOT_COUNT)})
            assert await values(watch, 4 * SLOT_COUNT) == set(range(4 * SLOT_COUNT))
            assert not relays()


@pytest.mark.long
async def test_the_end_of_a_relay_costs_a_lagging_reader_no_values(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, "", "", "") as cluster:
        unreachable = {cluster.sites[2].address}
        async with cut_off_from(cluster, unreachable) as db, db.watch("k") as watch:
            unreachable.clear()
            keys = [f"k{n}" for n in range(SLOT_COUNT)]
            for _ in range(8):
                for value in range(12):  # more than the watch's inbox holds
                    await db.put_many(dict.fromkeys(keys, bytes([value]) * (200_000 // len(keys))))
                await asyncio.sleep(1)
                for _ in range(12 * len(keys)):
                    assert (await anext(watch)).type == "put"


@pytest.mark.long
async def test_a_watch_for_http_is_relayed_around_a_broken_link(tmp_path, monkeypatch):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, last = cluster.sites
        connect = first.node.dialler.connect

        async def dial(make, address):
            if address == last.address:
                raise ConnectionRefusedError
            return await connect(make, address)

        monkeypatch.setattr(first.node.dialler, "connect", dial)
        client = ClusterClient(first.node, snapshot_bytes_max=0)
        client.core.table.note_failure(second.address, client.core.now(), silent=True)
        async with await client.watch(b"k", None, 120) as watch, outside(cluster, 3) as db:
            await db.put_many({f"k{n}": n for n in range(4 * SLOT_COUNT)})
            assert await values(watch, 4 * SLOT_COUNT) == set(range(4 * SLOT_COUNT))
        await client.close()
