"""When `/health/caught-up` passes, on real nodes."""

import asyncio
from contextlib import asynccontextmanager

import pytest

import kvstore
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication import transfer
from kvstore.http.overview import Overview
from kvstore.node.status.catching_up import BEHIND, REPLACING, STARTING, UNCONFIRMED
from kvstore.node.status.lag import LAG_MS_MAX
from tests.support.cluster_harness import SLOT_COUNT, running_cluster
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]


@asynccontextmanager
async def probing(site):
    overview = Overview(site.node)
    try:
        yield overview.why_not_caught_up
    finally:
        await overview.close()


async def answers(probe):
    """Return the answers of the next five seconds."""
    return {await asyncio.sleep(0.5, await probe()) for _ in range(10)}


async def until_it_says(probe, reason):
    async with asyncio.timeout(WAIT_S):
        while (answer := await probe()) != reason:
            assert answer, "the probe has passed too early"
            await asyncio.sleep(0.5)


async def no_report(*_):
    return None, None


@pytest.mark.parametrize("reason", [BEHIND, REPLACING], ids=["restarted", "replaced"])
async def test_only_the_node_that_lacks_writes_fails(tmp_path, monkeypatch, reason):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        slot = slot_of(b"a", SLOT_COUNT)
        late, _, primary = sorted(
            cluster.sites, key=lambda s: bool(s.node.table.slots[slot].serving)
        )
        await late.stop()
        async with kvstore.connect_async(f"kv://{primary.address}", timeout=WAIT_S) as db:
            await db.put("a", 1)
        await asyncio.sleep(2 * LAG_MS_MAX / 1_000)  # a newer write does not count as lag
        step = "send_content" if reason == BEHIND else "send_first_chunk"
        send = getattr(transfer, step)
        monkeypatch.setattr(transfer, step, lambda *_: None)
        if reason == BEHIND:
            await late.start()
        else:
            late = cluster.wiped(late)
            await late.join(primary, replaces=late.name)
        async with probing(late) as probe, probing(primary) as healthy:
            await until_it_says(probe, reason)
            await until_it_says(healthy, "")
            monkeypatch.setattr(transfer, step, send)
            await until_it_says(probe, "")
            copy = late.node.table.slots[slot]
            assert copy.sequence > 0
            assert set(copy.config.members) == {site.node.id for site in cluster.up}
            assert await healthy() == ""


async def test_missing_reports_change_no_answer(tmp_path, monkeypatch):
    async with (
        running_cluster(tmp_path, "", "", "") as cluster,
        probing(cluster.sites[0]) as confirmed,
        probing(cluster.sites[1]) as new,
    ):
        await until_it_says(confirmed, "")
        with monkeypatch.context() as patch:
            patch.setattr(Overview, "_fetch_report", no_report)
            assert await answers(confirmed) == {""}
            assert await answers(new) == {UNCONFIRMED}
        await cluster.sites[2].stop()
        assert await answers(confirmed) == {""}
        await until_it_says(new, "")


async def test_a_node_answers_for_its_further_processes(tmp_path):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        further = cluster.add(name="n1.1")
        await further.join(cluster.sites[0])
        await further.stop()
        async with probing(cluster.sites[0]) as probe:
            await until_it_says(probe, STARTING)
            await further.start()
            await until_it_says(probe, "")
