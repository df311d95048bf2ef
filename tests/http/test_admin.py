from collections.abc import AsyncIterator

import pytest

from kvstore.cluster.placement.slots import slot_of
from kvstore.errors import Unavailable
from tests.support.http_harness import Harness, serving

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def http() -> AsyncIterator[Harness]:
    async with serving() as harness:
        yield harness


async def test_the_cluster_and_its_nodes(http: Harness) -> None:
    found = (await http.ask("GET", "/v1/cluster")).json
    assert (found["cluster"], found["node"], found["epoch"]) == ("test", "n1", 1)
    assert found["nodes"][0]["http_address"] == "127.0.0.1:8401"
    assert (await http.ask("GET", "/v1/cluster/node")).json["uptime_ms"] == 5_000


@pytest.mark.parametrize(("count", "shown"), [(0, "0 keys"), (1, "1 key"), (1_000, "1,000 keys")])
async def test_the_dashboard_begins_with_a_sentence_on_the_cluster(
    http: Harness, count: int, shown: str
) -> None:
    http.node.records.update((b"%d" % number, b"") for number in range(count))
    headline = (await http.app.context.overview.snapshot(0))["headline"]
    assert headline == f"Healthy: 1 node, {shown}, one copy of each"
    assert (await http.ask("GET", "/v1/cluster")).json["headline"] == headline


async def test_slots_by_key_number_and_stretch(http: Harness) -> None:
    by_key = (await http.ask("GET", "/v1/cluster/slots?key=a%2Fb")).json
    assert [slot["slot"] for slot in by_key["slots"]] == [slot_of(b"a/b", 64)]
    assert (await http.ask("GET", "/v1/cluster/slots?slot=5")).json["slots"][0]["slot"] == 5
    page = (await http.ask("GET", "/v1/cluster/slots?from=60&limit=3")).json
    assert [slot["slot"] for slot in page["slots"]] == [60, 61, 62]
    assert page["next"] == 63
    assert (await http.ask("GET", "/v1/cluster/slots?from=63")).json["next"] is None


@pytest.mark.parametrize(
    "query", ["slot=64", "slot=-1", "key=a&slot=1", "slot=1&limit=2", "limit=1001", "from=x"]
)
async def test_bad_slot_queries_are_refused(http: Harness, query: str) -> None:
    assert (await http.ask("GET", f"/v1/cluster/slots?{query}")).problem == "bad-parameter"


async def test_an_empty_key_has_no_slot(http: Harness) -> None:
    assert (await http.ask("GET", "/v1/cluster/slots?key=")).problem == "bad-key"


async def test_live_and_ready_are_separate_health_checks(http: Harness) -> None:
    assert (await http.ask("GET", "/health/ready")).json == {"status": "ready"}
    http.node.ready = False
    answer = await http.ask("GET", "/health/ready")
    assert (answer.status, answer.problem) == (503, "not-ready")
    assert answer.json["detail"] == "slot 5 has no primary"
    assert (await http.ask("GET", "/health/caught-up")).problem == "not-ready"
    assert (await http.ask("GET", "/health/live")).status == 200


async def test_a_removed_node_answers_503_for_quorums(
    http: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse() -> None:
        raise Unavailable("this node is no member of the cluster any more")

    monkeypatch.setattr(http.node.operator_, "quorums", refuse)
    answer = await http.ask("GET", "/v1/cluster/quorums")
    assert (answer.status, answer.problem) == (503, "unavailable")


async def test_every_link_of_the_front_page_works(http: Harness) -> None:
    page = await http.ask("GET", "/")
    assert page.headers["content-type"].startswith("text/html")
    for part in page.body.decode().split('href="')[1:]:
        link = part.split('"')[0]
        assert (await http.ask("GET", link)).status == 200, link


async def test_metrics_count_requests_and_refusals(http: Harness) -> None:
    await http.ask("PUT", "/v1/kv/k", b"v")
    await http.ask("GET", "/v1/kv/nothing")
    await http.ask("GET", "/v1/kv/k?x=1")
    text = (await http.ask("GET", "/metrics")).body.decode()
    for line in (
        'kvstore_requests_total{door="http",operation="put",outcome="ok"} 1.0',
        'kvstore_requests_total{door="http",operation="get",outcome="absent"} 1.0',
        'kvstore_requests_total{door="http",operation="get",outcome="refused"} 1.0',
        'kvstore_refused_total{reason="bad-parameter"} 1.0',
        'kvstore_request_seconds_count{door="http",operation="get"} 2.0',
        'kvstore_members{state="dead"} 0.0',
    ):
        assert line in text, line
