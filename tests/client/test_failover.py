"""A client repeats a late request only if it has a sign that its node has failed."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

import kvstore
from kvstore.client.transport import failover, socket_connection, sockets, stream_connection
from kvstore.cluster.placement.slots import slot_of
from kvstore.wire.protocol import Hello, Request, RouteQuery
from tests.support import fake_cluster
from tests.support.fake_cluster import ROUTE_SLOTS, FakeCluster
from tests.support.node_harness import reserved_port
from tests.support.waiting import WAIT_S, wait_for

KEYS = [
    next(k for k in map(str, range(99)) if slot_of(k.encode(), ROUTE_SLOTS) % 3 == n)
    for n in range(3)
]
"""A key of each node."""


class HoldingCluster(FakeCluster):
    """Holds back the frames for which `holds(node, frame)` is true, until `release`."""

    def __init__(self, monkeypatch):
        super().__init__(3)
        self.holds = lambda node, frame: False
        self.held = []
        self.asked = []
        """The nodes that got a query for their routing table."""
        self._serve = fake_cluster._Service.on_frame
        monkeypatch.setattr(fake_cluster._Service, "on_frame", lambda *both: self._receive(*both))

    def _receive(self, service, frame):
        if isinstance(frame, RouteQuery):
            self.asked.append(service.node)
        if self.holds(service.node, frame):
            self.held.append((service, frame))
        else:
            self._serve(service, frame)

    def release(self):
        def serve_all():
            self.holds = lambda node, frame: False
            while self.held:
                self._serve(*self.held.pop(0))

        self._loop.call_soon_threadsafe(serve_all)


@pytest.fixture
def cluster(monkeypatch):
    for module in (failover, socket_connection, sockets, stream_connection):
        monkeypatch.setattr(module, "OVERDUE_S_MIN", 0.02)
    with HoldingCluster(monkeypatch) as cluster:
        yield cluster


@pytest.fixture
def db(cluster, connect):
    with connect(cluster.url, timeout=WAIT_S) as db:
        db.put_many(dict.fromkeys(KEYS, 0))
        cluster.requests.clear()
        cluster.asked.clear()
        yield db


@pytest.mark.parametrize("are_witnesses_late", [False, True])
def test_a_late_request_is_not_repeated_while_nobody_suspects_its_node(
    cluster, db, monkeypatch, are_witnesses_late
):
    monkeypatch.setattr(failover, "PAUSE_S", 0.01)
    connections = cluster.connections
    cluster.holds = lambda node, frame: are_witnesses_late or isinstance(frame, Request)
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(db.incr, KEYS[0])
        wait_for(lambda: {1, 2} <= set(cluster.asked), "both other nodes were asked")
        cluster.release()
        assert call.result() == 1
    ((node, request),) = cluster.requests
    assert node == 0
    assert request.timeout_ms >= 4_000
    assert cluster.connections == connections


@pytest.mark.parametrize("is_frozen", [True, False], ids=["frozen", "cut off"])
def test_a_call_leaves_a_node_that_a_witness_suspects(cluster, db, is_frozen):
    cluster.holds = lambda node, frame: node == 0 and (is_frozen or isinstance(frame, Request))
    cluster.suspected.add(0)
    assert db.incr(KEYS[0], timeout=3) == 1  # less than an attempt, or than probes need
    assert [each.request.retry for each in cluster.requests] == [True]


def test_a_call_leaves_a_node_whose_slots_the_others_have_taken_over(cluster, db):
    routes = replace(cluster.routes(), primaries=b"\0\1\0\2" * (ROUTE_SLOTS // 2))
    cluster.routes = lambda frame_id: replace(routes, id=frame_id)
    cluster.holds = lambda node, frame: node == 0 and isinstance(frame, Request)
    assert db.incr(KEYS[0], timeout=3) == 1


@pytest.mark.parametrize(
    ("primaries", "is_tunnel"),
    [(b"\0\1", False), (b"\xff\xff" * 8, False), (b"\0\1" * 8, True)],
    ids=["one slot", "unknown primaries", "behind a tunnel"],
)
def test_a_healthy_node_may_lead_nothing(cluster, primaries, is_tunnel):
    routes = replace(cluster.routes(), primaries=primaries)
    node = routes.nodes[0]
    address = "tunnel:1" if is_tunnel else node.address
    late = SimpleNamespace(address=address, greeting=SimpleNamespace(node=node.id), answered_at=0)
    assert not failover.reports_failure(routes, late, now=100)


@pytest.mark.parametrize(
    ("state", "quiet_s", "has_failed"),
    [("suspect", 0.01, False), ("suspect", 1, True), ("dead", 0.01, True)],
)
def test_a_suspicion_does_not_count_while_the_node_answers(cluster, state, quiet_s, has_failed):
    routes = cluster.routes()
    node = replace(routes.nodes[0], state=state)
    late = SimpleNamespace(address="a:1", greeting=SimpleNamespace(node=node.id), answered_at=0)
    routes = replace(routes, nodes=[node, *routes.nodes[1:]])
    assert failover.reports_failure(routes, late, now=quiet_s) == has_failed


def test_a_call_leaves_a_connection_that_the_kernel_knows_to_be_broken(cluster, db, monkeypatch):
    cluster.holds = lambda node, frame: node == 0
    for module in (socket_connection, stream_connection):
        monkeypatch.setattr(module, "is_known_broken", lambda sock: bool(cluster.held))
    assert db.incr(KEYS[0], timeout=3) == 1


def test_a_node_is_not_its_own_witness_under_another_name(cluster, connect):
    url = f"kv://{cluster.addresses[0].replace('127.0.0.1', 'localhost')}"
    with connect(url, timeout=WAIT_S) as db:
        db.put(KEYS[0], 0)
        cluster.asked.clear()
        cluster.holds = lambda node, frame: node == 0 and not isinstance(frame, Hello)
        cluster.suspected.add(0)
        assert db.incr(KEYS[0]) == 1
    assert cluster.asked[0] != 0


def test_questions_begin_later_from_a_late_witness_until_a_quick_answer(cluster, db, monkeypatch):
    rule = db._driver.transport.failover
    cluster.holds = lambda node, frame: True
    with ThreadPoolExecutor(1) as thread:
        call = thread.submit(db.incr, KEYS[0])
        wait_for(lambda: rule.overdue_s > failover.OVERDUE_S_MIN, "a witness is late")
        cluster.release()
        call.result()
    assert rule.overdue_s > 0.5
    wait_for(lambda: db.incr(KEYS[0]) and rule.overdue_s < 0.5, "an answer is quick")


def test_a_witness_is_asked_although_batches_hold_all_its_connections(cluster, monkeypatch):
    monkeypatch.setattr(sockets, "CONNECTIONS_PER_NODE_MAX", 1)
    with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        cluster.holds = lambda node, frame: node == 0 and isinstance(frame, Request)
        cluster.suspected.add(0)
        db.put_many(dict.fromkeys(KEYS, 1), timeout=3)  # less than an attempt
        assert db.get(KEYS[1]) == 1


def test_the_first_witness_is_in_another_zone(cluster, connect):
    routes = cluster.routes()
    nodes = [replace(node, zone=zone) for node, zone in zip(routes.nodes, "aab", strict=True)]
    cluster.routes = lambda frame_id: replace(routes, id=frame_id, nodes=nodes)
    with connect(cluster.url, timeout=WAIT_S) as db, ThreadPoolExecutor(1) as thread:
        for key in reversed(KEYS):
            db.put(key, 0)
        cluster.holds = lambda node, frame: isinstance(frame, Request)
        cluster.asked.clear()
        call = thread.submit(db.incr, KEYS[0])
        wait_for(lambda: cluster.asked, "a witness was asked")
        cluster.release()
        call.result()
    assert cluster.asked[0] == 2


def test_a_load_balancer_leads_to_a_witness(cluster, connect, monkeypatch):
    """Only the URL's address can be reached, and each connection to it gets the next node."""
    url = f"kv://{cluster.addresses[0]}"
    with reserved_port() as closed:
        cluster.addresses[:] = [f"127.0.0.{number}:{closed}" for number in (1, 2, 3)]
        accept = fake_cluster._Service.connection_made

        def balance(service, transport):
            service.node = cluster.connections % 3
            accept(service, transport)

        monkeypatch.setattr(fake_cluster._Service, "connection_made", balance)
        with connect(url, timeout=WAIT_S) as db:
            db.put(KEYS[0], 0)
            cluster.holds = lambda node, frame: node == 0
            cluster.suspected.add(0)
            assert db.incr(KEYS[0], timeout=2) == 1  # less than probes need


@pytest.fixture
async def async_db(cluster):
    async with kvstore.connect_async(cluster.url, timeout=WAIT_S) as db:
        await db.put_many(dict.fromkeys(KEYS, 0))
        cluster.requests.clear()
        cluster.asked.clear()
        yield db


async def until(condition, what):
    await asyncio.to_thread(wait_for, condition, what)


async def test_a_new_write_is_not_sent_to_a_quiet_node(cluster, async_db):
    cluster.holds = lambda node, frame: node == 0
    overdue = asyncio.create_task(async_db.get(KEYS[0]))
    await until(lambda: cluster.asked, "a witness was asked")
    with pytest.raises(kvstore.Unavailable):
        await async_db.incr(KEYS[0], timeout=0.1)
    write = asyncio.create_task(async_db.incr(KEYS[0]))
    cluster.suspected.add(0)
    await overdue
    assert await write == 1
    assert not any(isinstance(frame, Request) and frame.seen for _, frame in cluster.held)


async def test_a_request_that_waits_at_a_healthy_node_holds_up_no_write(cluster, async_db):
    cluster.holds = lambda node, frame: isinstance(frame, Request) and not frame.seen
    overdue = asyncio.create_task(async_db.get(KEYS[0]))
    await until(lambda: cluster.asked, "a witness was asked")
    connections = cluster.connections
    assert await async_db.incr(KEYS[0]) == 1
    cluster.release()
    await overdue
    assert cluster.connections == connections


async def test_the_timeout_of_one_call_does_not_end_the_request_of_another(cluster, async_db):
    cluster.holds = lambda node, frame: node == 0
    patient = asyncio.create_task(async_db.incr(KEYS[0]))
    with pytest.raises(kvstore.KVError):
        await async_db.get(KEYS[0], timeout=0.8)
    cluster.release()
    assert await patient == 1
    assert [each.request.retry for each in cluster.requests if each.request.seen] == [False]
