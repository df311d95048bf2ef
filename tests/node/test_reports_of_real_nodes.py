"""What the report on the cluster says when its parts come from real nodes."""

import asyncio

import pytest

import kvstore
from kvstore.cluster.placement.slots import slot_of
from kvstore.cluster.replication import transfer
from kvstore.cluster.replication.outputs import Finding
from kvstore.http.overview import Overview
from kvstore.node.status.diagnosis import find_problems
from kvstore.storage.engine import Table
from tests.support.cluster_harness import SLOT_COUNT, running_cluster
from tests.support.waiting import WAIT_S, until

pytestmark = [pytest.mark.long, pytest.mark.virtual_time]

SLOT = slot_of(b"{a}", SLOT_COUNT)


async def report_when(site, condition):
    overview = Overview(site.node)
    try:
        async with asyncio.timeout(WAIT_S):
            while not condition(report := await overview.report(0)):  # noqa: ASYNC110
                await asyncio.sleep(0.5)
    except TimeoutError:
        pytest.fail(f"the last report has these problems: {report.problems}")
    finally:
        await overview.close()
    return report


def corrupt(site, key):
    engine, row = site.node.engine, site.node.table.slots[SLOT].prefix + key
    record = engine.get(Table.RECORDS, row)
    batch = engine.batch()
    batch.put(Table.RECORDS, row, record[:-1] + bytes([record[-1] ^ 1]))
    engine.write(batch)


async def test_two_damaged_copies_and_a_replaced_disk_are_named_as_the_cause(tmp_path):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        first, second, third = cluster.sites
        async with kvstore.connect_async(f"kv://{first.address}", timeout=WAIT_S) as db:
            await db.put_many({f"{{a}}{n}": bytes(50_000) for n in range(9)})
        copies = [site.node.table.slots[SLOT] for site in cluster.sites]
        await until(lambda: len({copy.sequence for copy in copies}) == 1, "all copies are equal")
        await third.stop()
        corrupt(first, b"{a}0")
        corrupt(second, b"{a}0")  # from other damage, a continued copy can take the intact parts
        await cluster.wiped(third).join(first, replaces="n3")
        report = await report_when(first, lambda report: report.damaged and report.nodes[2].figures)
    assert report.headline == f"All remaining copies of slot {SLOT} are damaged, on n1 and n2"
    text = "\n".join(report.problems)
    assert "disaster-recovery.md" in text
    kinds = [problem.kind for problem in find_problems(report)]
    assert kinds == ["damaged-slots", "node", "node"], "n1 and n2 also report their own copies"


async def test_a_damaged_copy_on_a_replaced_node_is_not_named_by_an_id(tmp_path):
    async with running_cluster(tmp_path, "") as cluster:
        node, replaced = cluster.sites[0].node, 0xABCDEF
        finding = Finding(slot=SLOT, node=replaced, begin=b"k", detail="wrong checksum")
        node.table.scrub.findings[SLOT, replaced] = finding
        assert node.health.problems() == [
            f"slot {SLOT}, at b'k': the copy on a former node is damaged (wrong checksum)"
        ]


async def test_a_node_is_behind_until_it_has_caught_up(tmp_path, monkeypatch):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        primary = next(site for site in cluster.sites if site.node.table.slots[SLOT].serving)
        other, slow = (site for site in cluster.sites if site is not primary)
        await slow.stop()
        async with kvstore.connect_async(f"kv://{primary.address}", timeout=WAIT_S) as db:
            await db.put("{a}", 1)
        with monkeypatch.context() as patch:
            patch.setattr(transfer, "send_content", lambda *_: None)
            await slow.start()
            headline = f"{slow.name} is behind in 1 slot"
            report = await report_when(other, lambda report: report.headline == headline)
            assert {node.name for node in report.nodes if not node.must_stay} == {slow.name}
        await report_when(other, lambda report: not any(node.must_stay for node in report.nodes))


@pytest.mark.parametrize(("zones", "named"), [("aaa-", [["n4"]]), ("aa-", []), ("----", [])])
async def test_a_forgotten_zone_gets_advice_if_it_affects_placement(tmp_path, zones, named):
    async with running_cluster(tmp_path, *(zone.strip("-") for zone in zones)) as cluster:
        report = await report_when(cluster.sites[0], lambda report: not report.problems)
    assert [one.nodes for one in report.advice if one.kind == "missing-zones"] == named
