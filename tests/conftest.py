"""Settings for all tests."""

import asyncio
import gc
import logging
import os
import signal
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

import kvstore
from kvstore.system.resources import raise_open_files
from tests.support import warm_python
from tests.support.blocking import Blocking
from tests.support.virtual_time import VirtualTimeLoop

# Only the profile "search" of `make check` draws new examples. No profile has a time limit.
_ANY_SPEED = settings(
    deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=False
)
settings.register_profile("quick", _ANY_SPEED, max_examples=30, derandomize=True, database=None)
settings.register_profile("thorough", settings.get_profile("quick"), max_examples=300)
settings.register_profile("search", _ANY_SPEED, max_examples=300, print_blob=True)
settings.load_profile("quick")

# Each process that imports aiohttp loads the certificates of all public authorities, twice. That is
# a sixth of a node's start, and no test connects to a public server.
os.environ["SSL_CERT_FILE"] = os.devnull

# Nodes and gateways do this when they start. In tests they share one process with their clients.
raise_open_files()

warm_python.install()


def pytest_addoption(parser):
    parser.addoption(
        "--passed",
        type=Path,
        metavar="FILE",
        help="leave out the tests that this file names, and add to it those that pass",
    )


def pytest_sessionstart():
    # Hypothesis also draws the constants of all imported modules, and has no setting against it.
    # Even with a fixed seed, examples would change with unrelated commits and the order of tests.
    if settings.default.derandomize:
        constants = providers._local_constants
        providers._get_local_constants = lambda: constants


def pytest_asyncio_loop_factories(item):
    if item.get_closest_marker("virtual_time"):
        return {"virtual": VirtualTimeLoop}
    return {"real": asyncio.new_event_loop}


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector away from modules and tests, which live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


def pytest_runtest_setup(item):
    warm_python.is_enabled = not item.get_closest_marker("cold_start")


@pytest.hookimpl(trylast=True)  # after xdist has added the group to each name
def pytest_collection_modifyitems(config, items):
    file = config.getoption("passed")
    if file and file.exists():
        passed = set(file.read_text().splitlines())
        items[:] = [item for item in items if item.nodeid not in passed]


def pytest_sessionfinish(session, exitstatus):
    file = session.config.getoption("passed")
    if file and file.exists() and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
        session.exitstatus = pytest.ExitCode.OK  # all have passed before


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    file = item.config.getoption("passed")
    if file and report.when == "call" and report.passed:
        with file.open("a") as lines:
            lines.write(f"{item.nodeid}\n")
    return report


@pytest.fixture(autouse=True)
def _logging_as_before():
    """Commands that run in this process configure its logging. Undo that for later tests."""
    root = logging.getLogger()
    handlers = list(root.handlers)
    levels = {log: log.level for log in (root, *map(logging.getLogger, ("kvstore", "cluster")))}
    yield
    root.handlers[:] = handlers
    for log, level in levels.items():
        log.setLevel(level)


@pytest.fixture
def no_log_budget(monkeypatch):
    """Nodes that start in this process cut each key log to about 300 entries, in the background."""
    monkeypatch.setattr("kvstore.cluster.replication.retention.BUDGET_BYTES_DEFAULT", 0)
    monkeypatch.setattr("kvstore.cluster.replication.retention.CLUSTER_ENTRIES_MIN", 0)
    monkeypatch.setattr("kvstore.cluster.scheduling.key_logs.RETRY_MS", 0)


@pytest.fixture
def interrupts():
    """Let SIGINT raise KeyboardInterrupt; programs that a shell starts with ``&`` ignore it."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    """A store in this process, for all tests of a file."""
    with kvstore.open(tmp_path_factory.mktemp("store"), durability="os", timeout=60) as client:
        yield client


@pytest.fixture
def models(db, tmp_path):
    """A registry without models, in the store of the test file."""
    from kvstore.models import Registry

    for key, _ in list(db.scan("model")):
        db.delete(key)
    return Registry(db, cache=tmp_path / "cache")


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request):
    """`kvstore.connect`, and then `connect_async` behind the same interface: a test runs twice."""
    if request.param == "blocking":
        yield kvstore.connect
        return
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        yield lambda *args, **options: Blocking(kvstore.connect_async(*args, **options), runner)


@pytest.fixture(scope="module")
def certs(tmp_path_factory):
    """A folder with an authority, and the certificates of a node and of a client."""
    from kvstore.security.certificates import create_authority, create_node_certificate

    folder = tmp_path_factory.mktemp("certs")
    create_authority(folder)
    create_node_certificate(folder, folder / "node", ["127.0.0.1"])
    client = folder / "client"
    client.mkdir()
    (client / "ca.crt").write_bytes((folder / "ca.crt").read_bytes())
    return folder
