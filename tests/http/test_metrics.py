import re

import pytest
from prometheus_client.parser import text_string_to_metric_families

from kvstore.cluster.operations import ABSENT, Get, Incr, Put
from kvstore.common.traffic import LATENCY_BOUNDS_S, Metrics, Tally, Traffic
from kvstore.http.exposition import expose
from kvstore.node.status.cluster_report import ClusterReport
from tests.support.fake_node import FakeNode
from tests.support.node_harness import RAW, running
from tests.support.reports import REPORT
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


def scraped(metrics: Metrics, node, report: ClusterReport = REPORT) -> dict[str, float]:
    text = expose(metrics, node.traffic, node.board.status(), report)[0].decode()
    samples = {}
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = ",".join(f"{name}={value}" for name, value in sorted(sample.labels.items()))
            samples[f"{sample.name}{{{labels}}}" if labels else sample.name] = sample.value
    return samples


def test_a_tally_counts_outcomes_and_buckets() -> None:
    tally = Tally()
    for seconds in (0.0, 0.0005, 0.0006, 9.0):
        tally.add("ok", seconds)
    tally.add("unknown", 0.02)
    buckets, total = tally.histogram()
    assert dict(buckets)["0.0005"] == 2
    assert dict(buckets)["0.001"] == 3
    assert dict(buckets)["5.0"] == 4
    assert dict(buckets)["+Inf"] == 5
    assert total == pytest.approx(9.0211)
    assert tally.outcomes == {"ok": 4, "unknown": 1}


def test_requests_and_connections_of_each_port_are_exposed() -> None:
    metrics = Metrics()
    metrics.http.tally("client", "put").add("ok", 0.001)
    assert metrics.http.tally("client", "put") is metrics.http.tally("client", "put")
    metrics.refused("frame")
    metrics.refused("frame")
    metrics.http.connection_opened("client")
    metrics.http.connection_opened("client")
    metrics.http.connection_closed("client")
    samples = scraped(metrics, FakeNode())
    assert samples["kvstore_requests_total{door=client,operation=put,outcome=ok}"] == 1
    assert samples["kvstore_request_seconds_bucket{door=client,le=0.001,operation=put}"] == 1
    assert samples["kvstore_refused_total{reason=frame}"] == metrics.refusals["frame"] == 2
    assert samples["kvstore_connections{door=client}"] == metrics.http.open["client"] == 1
    assert samples["kvstore_connections_accepted_total{door=client}"] == 2
    assert samples["process_open_fds"] > 0


def test_the_state_of_the_node_is_exposed() -> None:
    metrics, node = Metrics(), FakeNode()
    samples = scraped(metrics, node)
    assert samples["kvstore_ready"] == 1
    assert samples["kvstore_slots_led"] == 64
    label = f"id={node.board.status().id:012x}"  # as `members` and logs write it
    assert any(label in name for name in samples if name.startswith("kvstore_node_info"))
    assert samples["kvstore_sync_seconds_total"] == pytest.approx(0.003)
    assert samples["kvstore_members{state=alive}"] == 1
    assert samples["kvstore_members{state=dead}"] == 0
    assert samples["kvstore_problems"] == 1
    assert samples["kvstore_problems_by_kind{kind=clocks}"] == 0, "an alert needs it before"
    assert samples["kvstore_cluster_slots"] == 64
    node.ready = False
    assert scraped(metrics, node)["kvstore_ready"] == 0


def test_metric_names_have_our_prefix_and_base_units() -> None:
    text = expose(Metrics(), Traffic(), FakeNode().status(), REPORT)[0].decode()
    names = re.findall(r"^# TYPE (\S+)", text, re.MULTILINE)
    own = [name for name in names if not name.startswith(("python_", "process_"))]
    assert own
    assert all(name.startswith("kvstore_") for name in own)
    assert not [name for name in own if re.search(r"_(ms|millis|kb|mb)(_|$)", name)]


def test_latency_buckets_are_in_ascending_order() -> None:
    assert list(LATENCY_BOUNDS_S) == sorted(set(LATENCY_BOUNDS_S))


async def test_requests_and_connections_of_the_client_port_are_counted() -> None:
    async with running() as harness:
        async with harness.client() as wire:
            await wire.ask([Put(b"k", RAW)])
            await wire.ask([Put(b"k", RAW, "", 0, ABSENT)])
            await wire.ask([Get(b"k"), Get(b"nothing")])
            await wire.ask([Get(b"nothing")])
            await wire.ask([Get(b"")])
            await wire.ask([Get(b"k"), Incr(b"k", 1), Get(b"")])
            samples = scraped(harness.metrics, harness.node)
        requests = {
            tuple(re.findall("operation=(.*),outcome=(.*)}", name)[0]): count
            for name, count in samples.items()
            if name.startswith("kvstore_requests_total{door=client")
        }
        assert requests == {
            ("put", "ok"): 1,
            ("put", "conflict"): 1,
            ("batch", "ok"): 1,
            ("batch", "refused"): 1,
            ("get", "absent"): 1,
            ("get", "refused"): 1,
        }
        assert samples["kvstore_request_seconds_count{door=client,operation=put}"] == 2
        assert 0 < samples["kvstore_request_seconds_sum{door=client,operation=put}"] < 60
        assert samples["kvstore_connections{door=client}"] == 1
        others = {"kvstore_watches", "kvstore_peer_sent_bytes_total", "kvstore_loop_stalls_total"}
        assert others | {"kvstore_loop_stall_longest_seconds"} <= samples.keys()
        await until(lambda: harness.node.port.connections == 0, "it is closed")
        samples = scraped(harness.metrics, harness.node)
        assert samples["kvstore_connections{door=client}"] == 0
        assert samples["kvstore_connections_accepted_total{door=client}"] == 1
