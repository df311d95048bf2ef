"""Unpickled copies of a blocking client share their idle connections."""

import os
import pickle
from contextlib import ExitStack

import pytest

import kvstore
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S


@pytest.fixture
def cluster():
    with FakeCluster(1) as fake:
        yield fake


@pytest.fixture
def pickled(cluster):
    return pickle.dumps(kvstore.connect(cluster.url, timeout=WAIT_S))


@pytest.fixture
def copy(pickled):
    with ExitStack() as copies:
        yield lambda: copies.enter_context(pickle.loads(pickled))


def idle_connection(db):
    (pool,) = db._driver.transport._pools.values()
    (connection,) = pool.idle
    return connection


def test_copies_have_one_connection_but_their_own_ids(cluster, copy):
    assert [copy().incr("n") for _ in range(5)] == [1, 2, 3, 4, 5]
    assert cluster.connections == 1
    assert len({noted.request.client for noted in cluster.requests}) == 5


def test_closing_a_copy_leaves_the_others_usable(copy):
    closed, other = copy(), copy()
    other.incr("n")
    closed.incr("n")
    closed.close()
    assert other.incr("n") == 3
    with pytest.raises(kvstore.ClientClosed):
        closed.incr("n")


def test_a_copy_takes_no_connection_to_another_cluster(cluster, copy):
    old = copy()
    old.get("k")
    with copy() as other:  # closes the shared connection
        other.get("k")
    cluster.cluster_id = "another"
    copy().get("k")
    transport = old._driver.transport
    assert transport._pop_idle(transport._pool(cluster.addresses[0])) is None


def test_a_connection_of_another_copy_begins_a_new_epoch(copy):
    """It may lead to a process whose disk was rolled back since this copy's last call."""
    db = copy()
    db.get("k")
    epoch = db._driver.transport.epoch
    before = epoch.current
    db.get("k")
    assert epoch.current is before
    copy().get("k")
    db.get("k")
    assert epoch.current is not before


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_closes_the_shared_connections_and_makes_its_own(cluster, copy, pickled):
    db = copy()
    db.incr("n")
    with copy() as other:
        other.incr("n")
    pickle.loads(pickled).incr("n")  # the owner of the new connection no longer exists
    inherited = idle_connection(db)
    child = os.fork()
    if child == 0:
        try:
            os._exit(0 if inherited.sock.fileno() == -1 and copy().incr("n") == 4 else 1)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert db.incr("n") == 5
    assert cluster.connections == 3
