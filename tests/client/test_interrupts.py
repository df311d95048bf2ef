"""An exception at any line of a call leaves the blocking client usable.

A signal handler can raise anywhere. These tests do that with a trace function: they run a call once
for each line of ours that it executes, and raise before that line.
"""

import asyncio
import gc
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

import kvstore
from kvstore.client.exchange import Send
from kvstore.client.transport import sockets
from kvstore.security.node_security import NodeSecurity
from kvstore.wire.protocol import RouteQuery
from tests.support.cluster_harness import running_cluster
from tests.support.fake_cluster import FakeCluster
from tests.support.waiting import WAIT_S

# The garbage collector closes a socket that an interrupt has left without an owner.
pytestmark = pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")

SOURCE = str(Path(kvstore.__file__).parent)
CONNECTING = tuple(str(Path(SOURCE, part)) for part in ("client/transport", "security"))
VALUES = {f"key:{number}": number for number in range(4)}
long = partial(pytest.param, marks=pytest.mark.long)


class TimeLimit(Exception):
    """What a signal handler raises."""


@pytest.fixture(autouse=True)
def scarce_permits(monkeypatch):
    """Allow two connections to a node, so that lost permits soon stop a client."""
    monkeypatch.setattr(sockets, "CONNECTIONS_PER_NODE_MAX", 2)
    gc.disable()  # an exception in the middle of a collection reaches nobody
    yield
    gc.enable()
    gc.collect(1)


def interrupt_at_new_line(call, error, done, source):
    """Run a call, and raise at the first line that is not in ``done``; False if there was none.

    A line counts again when its frame returns to it, as at the end of a ``with`` block.
    """
    raised = []

    def trace_call(frame, *_):
        if not frame.f_code.co_filename.startswith(source):
            return None
        if frame.f_code.co_name.endswith("comp>") and frame.f_code in done:
            return None  # some run once for each slot, which takes long with a trace function
        # Python drops an exception of a generator that it closes, or of a finalizer.
        return trace_line if frame.f_back.f_code.co_filename != finalizers else None

    def trace_line(frame, event, argument):
        if event == "exception" and argument[0] is GeneratorExit:
            frame.f_trace_lines = False
        place = frame.f_code.co_filename, frame.f_code.co_qualname, frame.f_lineno, frame.f_lasti
        if event == "line" and place not in done:
            done.update((place, frame.f_code))
            raised.append(frame.f_lineno)
            raise error
        return trace_line

    finalizers, before = sys.modules["weakref"].__file__, sys.gettrace()
    caught = None
    sys.settrace(trace_call)
    try:
        call()
    except type(error) as reached:
        caught = reached
    finally:
        sys.settrace(before)
    assert caught is (error if raised else None), "the exception reaches the caller"
    return bool(raised)


def assert_usable(db, threads):
    """Use the client in another thread, which a lock that this thread has kept would block."""
    assert threads.submit(db.get_many, VALUES).result(WAIT_S) == VALUES
    assert db.get("key:1") == 1


def assert_nothing_is_borrowed(db):
    for pool in db._driver.transport._pools.values():
        assert not pool.permits._queue
        assert not pool.turn_permits._queue
        assert len(set(pool.idle)) == len(pool.idle)


def interrupt_every_line(client, call, kind=TimeLimit, *, is_alone=True, source=SOURCE):
    """``client`` is a context manager that gives the client for each run of the call."""
    done = set()
    with ThreadPoolExecutor(1) as threads:
        is_interrupted = True
        while is_interrupted:
            with client() as db:
                error = kind()  # it keeps the frames alive, as a notebook does
                is_interrupted = interrupt_at_new_line(partial(call, db), error, done, source)
                assert_usable(db, threads)
                if is_alone:
                    assert_nothing_is_borrowed(db)
    assert len(done) > 50


@pytest.fixture
def cluster():
    with FakeCluster(2) as fake:
        with kvstore.connect(fake.url, timeout=WAIT_S) as db:
            db.put_many(VALUES)
        yield fake


def reusing(db, prepare=lambda: None):
    @contextmanager
    def client():
        prepare()
        yield db

    return client


def put(db):
    db.put("other", 1)


def get(db):
    db.get("key:2")


def get_many(db):
    db.get_many(VALUES)


def update(db):
    db.update("counter", lambda old: (old or 0) + 1)


def transact(db):
    db.transact(lambda tx: tx.put("{a}1", tx.get("{a}2", 0)))


def wait_for_turn(db):
    driver = db._driver
    send = Send(driver.core.table.addresses[0], RouteQuery(0), waits_for_turn=True)
    driver.transport.exchange([send], driver.deadline(None))


def watch(db):
    with db.watch("{a}") as events:
        events.poll(0)


@pytest.mark.parametrize(
    "call", [get, *map(long, (put, get_many, update, transact, wait_for_turn))]
)
@pytest.mark.long
def test_pooled_connections(cluster, call):
    with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        get_many(db)
        interrupt_every_line(reusing(db), call, KeyboardInterrupt)


@pytest.mark.long
@pytest.mark.parametrize(("call", "kind"), [(get, TimeoutError), (put, TimeLimit)])
def test_the_first_connection(cluster, call, kind):
    url = cluster.url.replace("127.0.0.1", "localhost")
    interrupt_every_line(partial(kvstore.connect, url, timeout=WAIT_S), call, kind)


@pytest.mark.long
def test_reconnecting(cluster):
    def break_connections():
        for node in range(cluster.node_count):
            cluster._loop.call_soon_threadsafe(cluster.break_connections, node)
        asyncio.run_coroutine_threadsafe(asyncio.sleep(0), cluster._loop).result(WAIT_S)

    with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        interrupt_every_line(reusing(db, break_connections), get_many)


@pytest.mark.long
def test_while_other_threads_wait_for_connections(cluster):
    def keep_reading():
        while not is_over:
            assert db.get_many(VALUES) == VALUES

    is_over = False
    with kvstore.connect(cluster.url, timeout=WAIT_S) as db, ThreadPoolExecutor(3) as threads:
        readers = [threads.submit(keep_reading) for _ in range(3)]
        try:
            interrupt_every_line(reusing(db), get_many, is_alone=False)
        finally:
            is_over = True
        for reader in readers:
            reader.result(WAIT_S)
        assert_nothing_is_borrowed(db)


@pytest.mark.long
@pytest.mark.parametrize("call", [get, watch])
async def test_with_tls(certs, tmp_path, call):
    def interrupt(url):
        client = partial(kvstore.connect, f"{url}/?certs={certs}", timeout=WAIT_S)
        with client() as db:
            db.put_many(VALUES)
            interrupt_every_line(client if call is get else reusing(db), call, source=CONNECTING)

    secure = partial(NodeSecurity, certs / "node")
    async with running_cluster(tmp_path, "", security=secure) as real:
        await asyncio.to_thread(interrupt, f"kv://{real.sites[0].address}")
