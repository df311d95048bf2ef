"""One cluster for all tests without faults, and one for those that only kill and freeze nodes."""

import signal
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial

import pytest

import kvstore
from kvstore.cli.local.local_cluster import LocalCluster
from kvstore.client import Client
from tests.support.cluster_processes import running_cluster, sees_all_alive
from tests.support.waiting import WAIT_S, wait_for

_shared: dict[str, LocalCluster] = {}
_running = ExitStack()


def shared_cluster(name: str, tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """Return this worker's cluster of that name, and start it if necessary."""
    if name not in _shared:
        _shared[name] = _running.enter_context(running_cluster(tmp_path_factory.mktemp(name)))
        _running.callback(_shared.pop, name)
    return _shared[name]


@pytest.hookimpl(trylast=True)  # after the test's fixtures have ended
def pytest_runtest_teardown(nextitem):
    """Stop the shared clusters after the last test of this folder: idle nodes use CPU time too."""
    if nextitem is None or not has_processes(nextitem):
        _running.close()


def pytest_sessionfinish():
    _running.close()  # after an interrupt


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """Three nodes for tests without faults. They have no keys of other test files."""
    healthy = shared_cluster("cluster", tmp_path_factory)
    delete_all_keys(healthy)
    return healthy


@pytest.fixture
def fresh(tmp_path_factory: pytest.TempPathFactory) -> LocalCluster:
    """Three nodes for a test with faults: they see each other alive and have no keys.

    A test may leave nodes killed or frozen, but may not damage their data.
    """
    faulty = shared_cluster("faulty", tmp_path_factory)
    for node in faulty.nodes:
        node.signal(signal.SIGCONT)
        assert node.process is not None
        if node.state != "running":
            node.process.wait()
            faulty.start_node(node)
    faulty.wait_ready(WAIT_S)
    for viewer in range(len(faulty.nodes)):
        wait_for(partial(sees_all_alive, faulty, viewer), "all nodes see each other alive")
    delete_all_keys(faulty)
    return faulty


def delete_all_keys(cluster: LocalCluster) -> None:
    with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.delete_many([key for key, _ in db.scan()])


@pytest.fixture(autouse=True)
def long_timeouts(monkeypatch):
    """Replace the default timeouts of clients in this process, and of all `kvstore` commands."""
    for module in ("client.address", "embedded.store", "backup.opened"):
        monkeypatch.setattr(f"kvstore.{module}.TIMEOUT_SECONDS_DEFAULT", WAIT_S)
    monkeypatch.setattr("kvstore.cli.local.local_cluster.HTTP_TIMEOUT_S", WAIT_S)
    monkeypatch.setenv("KVSTORE_TIMEOUT", str(WAIT_S))


@pytest.fixture
def db(cluster: LocalCluster) -> Iterator[Client]:
    with kvstore.connect(cluster.url, timeout=WAIT_S) as client:
        yield client


def has_processes(item):
    return "tests/process" in item.path.as_posix()


@pytest.hookimpl(tryfirst=True)  # before xdist reads the groups
def pytest_collection_modifyitems(items):
    """Run the tests of real processes first, and those of one file in one worker.

    They mostly wait, so other workers have the CPU meanwhile. Each worker starts its own shared
    clusters: that is cheap, whereas all tests of one cluster would keep a worker for minutes.
    """
    items.sort(key=lambda item: not has_processes(item))
    for item in filter(has_processes, items):
        item.add_marker(pytest.mark.xdist_group(f"{item.path.parent.name}.{item.path.stem}"))
