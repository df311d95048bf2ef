"""What only the blocking client does: threads, forks, signals and its pool of sockets."""

import gc
import multiprocessing
import os
import pickle
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from kvstore.client.exchange import NotSent, Send
from kvstore.client.sync import Client, connect
from kvstore.client.transport import sockets
from kvstore.client.transport.sockets import SocketTransport
from kvstore.errors import (
    KVError,
)
from kvstore.wire.protocol import Refused, RouteQuery, Routes
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S, wait_for


@pytest.fixture
def cluster() -> Iterator[FakeCluster]:
    with FakeCluster(3) as fake:
        yield fake


@pytest.fixture
def db(cluster: FakeCluster) -> Iterator[Client]:
    """Connect a client whose timeout is longer than a test may take: no call may rely on it."""
    with connect(cluster.url, timeout=1_000) as client:
        yield client


def test_update_tries_again_after_another_writer(db: Client) -> None:
    db.put("k", 1)
    seen: list[int] = []

    def change(old: int) -> int:
        seen.append(old)
        if len(seen) == 1:
            db.put("k", 10)
        return old + 1

    assert db.update("k", change) == 11
    assert seen == [1, 10]


def test_a_node_that_cannot_be_dialled_holds_up_no_other(cluster: FakeCluster) -> None:
    transport = SocketTransport(connect_timeout=1)
    good = cluster.addresses[0].replace("127.0.0.1", "localhost")  # sorts after the other addresses
    with closing(transport), socket.create_server(("127.0.0.1", 0)) as mute:
        (known,) = transport.exchange([Send(good, RouteQuery(1))], time.monotonic() + 60)
        assert isinstance(known, Routes)
        silent = f"127.0.0.1:{mute.getsockname()[1]}"
        sends = [Send(silent, RouteQuery(2)), Send(good, RouteQuery(3))]
        lost, answered = transport.exchange(sends, time.monotonic() + 1)
        assert isinstance(lost, NotSent)
        assert lost.silent
        assert isinstance(answered, Routes)


def test_an_idle_connection_that_was_closed_is_not_used(cluster: FakeCluster, db: Client) -> None:
    db.put("k", 1)
    cluster.requests.clear()
    for node in range(3):
        cluster.close_connections(node)
    assert db.incr("k") == 2
    assert [noted.request.retry for noted in cluster.requests] == [False]


def test_connections_to_nodes_that_left_are_closed(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "LIVENESS_CHECK_AFTER_S", 0.0)
    transport = SocketTransport(connect_timeout=1)
    old, new, _ = cluster.addresses
    with closing(transport):
        transport.exchange([Send(old, RouteQuery(1))], time.monotonic() + 60)
        (connection,) = transport._pools[old].idle
        cluster.close_connections(0)
        transport.exchange([Send(new, RouteQuery(2))], time.monotonic() + 60)
        assert connection.sock.fileno() == -1


def test_a_node_without_free_connections_is_tried_again(cluster: FakeCluster) -> None:
    cluster.refuse = Refused("overloaded", "this node has its 4096 connections")
    with connect(cluster.url) as db, ThreadPoolExecutor(1) as threads:
        call = threads.submit(db.get, "k", "absent")
        wait_for(lambda: cluster.connections > cluster.node_count or call.done(), "it tries again")
        cluster.refuse = None
        assert call.result() == "absent"


@pytest.mark.long
def test_threads_get_their_own_answers(cluster: FakeCluster, db: Client) -> None:
    wrong: list[Any] = []

    def work(name: int) -> None:
        for i in range(60):
            db.put(f"{name}-{i}", [name, i])
            if db.get(f"{name}-{i}") != [name, i]:
                wrong.append((name, i))
            db.incr("shared")
            many = {f"{name}-{i}-{j}": j for j in range(5)}
            db.put_many(many)
            if db.get_many(many) != many:
                wrong.append((name, i))

    threads = [threading.Thread(target=work, args=(name,)) for name in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert wrong == []
    assert db.get("shared") == 8 * 60
    sent = [
        ((n.request.client, n.request.number + i), op, n.request.retry)
        for n in cluster.requests
        for i, op in enumerate(n.request.ops)
    ]
    firsts = [number for number, _, retry in sent if not retry]
    assert len(firsts) == len(set(firsts))
    ops = {number: op for number, op, _ in sent}
    assert all(ops[number] == op for number, op, _ in sent), "a number names one operation"


def test_more_threads_than_connections(cluster: FakeCluster) -> None:
    with connect(cluster.url) as db:
        threads = [
            threading.Thread(target=lambda: [db.incr("n") for _ in range(5)]) for _ in range(40)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        assert db.get("n") == 200
    assert cluster.connections <= 3 * 16


FORKING = """
import os, sys
from kvstore.client.sync import connect
db = connect(sys.argv[1], timeout=100)
db.put("parent", 1)
child = os.fork()
if child == 0:
    try:
        for i in range(50):
            db.put(f"child-{i}", i)
            assert db.get(f"child-{i}") == i
        db.close()
    except BaseException as error:
        os.write(2, repr(error).encode())
        os._exit(1)
    os._exit(0)
for i in range(50):
    db.put(f"parent-{i}", i)
    assert db.get(f"parent-{i}") == i
_, status = os.waitpid(child, 0)
db.close()
sys.exit(os.waitstatus_to_exitcode(status))
"""


FORKING_INSIDE = """
import os, sys
from kvstore.client.sync import connect
db = connect(sys.argv[1], timeout=100)
db.put("n", 0)
parent, children = os.getpid(), []
def forking(old):
    if not children:
        children.append(os.fork())
    return old + 1
db.update("n", forking)
if os.getpid() != parent:
    os._exit(0)
_, status = os.waitpid(children[0], 0)
db.close()
sys.exit(os.waitstatus_to_exitcode(status))
"""


@pytest.mark.long
def test_a_fork_during_a_call_continues_it_in_both_processes(
    cluster: FakeCluster, tmp_path: Path
) -> None:
    script = tmp_path / "forking.py"
    script.write_text(FORKING_INSIDE)
    subprocess.run([sys.executable, str(script), cluster.url], check=True)
    with connect(cluster.url) as db:
        assert db.get("n") == 2


@pytest.mark.long
def test_a_forked_child_has_its_own_connections_and_ids(
    cluster: FakeCluster, tmp_path: Path
) -> None:
    script = tmp_path / "forking.py"
    script.write_text(FORKING)
    done = subprocess.run(
        [sys.executable, str(script), cluster.url], capture_output=True, check=False
    )
    assert done.returncode == 0, done.stderr.decode()
    clients = {noted.request.client for noted in cluster.requests}
    assert len(clients) == 2
    assert len(cluster.records) == 101


def test_a_forked_child_keeps_no_connection_open(cluster: FakeCluster, db: Client) -> None:
    """This includes a connection on which another thread waits: otherwise the node would not notice
    that its caller is gone."""

    connections = []

    def find_connections():
        objects = [each for each in gc.get_objects() if isinstance(each, sockets.SocketConnection)]
        ours = [each for each in objects if each.address in cluster.addresses]
        connections.extend(each for each in ours if each.sock.fileno() != -1)
        return connections

    db.get("k")
    cluster.requests.clear()
    cluster.rule = lambda _: "silent"
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(db.get, "k", timeout=WAIT_S)
        wait_for(lambda: cluster.requests, "the node has the request")
        wait_for(find_connections, "the call has a connection")
        child = os.fork()
        if child == 0:
            os._exit(sum(each.sock.fileno() != -1 for each in connections))
        assert os.waitpid(child, 0)[1] == 0
        cluster.rule = None
        assert call.result() is None


@pytest.mark.usefixtures("interrupts")
def test_an_interrupt_leaves_no_stale_answer(cluster: FakeCluster, db: Client) -> None:
    db.put("a", "a")
    db.put("b", "b")

    def interrupt(_: object) -> str:
        os.kill(os.getpid(), signal.SIGINT)
        return "silent"

    cluster.faults.append(interrupt)
    with pytest.raises(KeyboardInterrupt):
        db.get("a")
    assert db.get("b") == "b"
    assert db.get("a") == "a"


def test_without_poll_the_client_uses_selectors(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eventlet removes `poll`, and Windows does not have it."""
    monkeypatch.delattr(select, "poll")
    with connect(cluster.url) as db:
        db.put_many({f"k{n}": n for n in range(100)})
        assert len(dict(db.scan("k"))) == 100
        cluster.faults.append(lambda _: "silent")
        with pytest.raises(KVError):
            db.get("k1", timeout=0.2)


@pytest.mark.long
def test_a_client_can_be_handed_to_another_process(cluster: FakeCluster) -> None:
    with connect(cluster.url, timeout=7, connect_timeout=3) as db:
        db.put("k", 1)
        with pickle.loads(pickle.dumps(db)) as copy:
            assert copy.get("k") == 1
            assert copy._driver.timeout == 7
            assert copy._driver.transport._connect_timeout == 3
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            assert pool.submit(db.get, "k", timeout=WAIT_S).result() == 1
        assert db.get("k") == 1
