"""`load` waits for the end of a short outage, and applies each write once."""

import time

import msgpack
import pytest

import kvstore
from kvstore.cli.files import bulk, load, outages
from kvstore.client import delays, retry
from kvstore.client.exchange import TimedOut
from kvstore.client.transport.sockets import SocketTransport
from kvstore.cluster.large_values import PART_BYTES
from kvstore.cluster.operations import Code, Failed
from kvstore.wire.protocol import Request
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.fake_cluster import FakeCluster
from tests.support.node_harness import HOST, reserved_port
from tests.support.waiting import WAIT_S, wait_for

ROWS = b"key,value\na,1\nb,2\n"
TIMEOUT_S = 0.05


@pytest.fixture
def cluster():
    with FakeCluster() as fake:
        yield fake


@pytest.fixture
def short_timeout(monkeypatch):
    """Give `load` a connected client with `TIMEOUT_S`, in which a busy machine cannot connect."""

    def connect(url, _):
        client = kvstore.connect(url, timeout=TIMEOUT_S)
        client.get_many(["a"], timeout=WAIT_S)
        return client

    monkeypatch.setattr(load, "connect", connect)


def refuse_writes(code):
    def fault(received):
        request = received.request
        return [Failed(code, "refused")] * len(request.ops) if request.seen else None

    return fault


@pytest.mark.long
@pytest.mark.usefixtures("short_timeout")
def test_writes_keep_their_ids_and_positions_after_a_timeout(tmp_path, monkeypatch):
    values = {"{t}a": 1, "{t}b": 2, "exists": 3, "large": bytes(PART_BYTES + 1)}
    rows = b"".join(msgpack.packb({"key": key, "value": value}) for key, value in values.items())
    exchange = SocketTransport.exchange
    positions = {}

    def lose_first_replies(transport, sends, deadline):
        replies = exchange(transport, sends, deadline)
        for index, request in enumerate(send.frame for send in sends):
            if isinstance(request, Request) and request.seen:
                if request.number not in positions:
                    time.sleep(TIMEOUT_S)
                    replies[index] = TimedOut("the reply was lost")
                assert positions.setdefault(request.number, request.seen[0]) == request.seen[0]
        return replies

    with running_cluster(tmp_path, nodes=1) as real, kvstore.connect(real.url) as db:
        db.put("exists", "old")
        monkeypatch.setattr(SocketTransport, "exchange", lose_first_replies)
        done = command_here(
            "load", "-", "--format=msgpack", "--if-absent", url=real.url, stdin=rows
        )
        assert done.returncode == 0, done.stderr
        assert "kept: 1 row " in done.stderr
        assert db.get_many(values) == values | {"exists": "old"}
    assert positions


def test_an_overload_beyond_the_retry_budget_does_not_end_a_load(cluster, monkeypatch):
    monkeypatch.setattr(retry, "CREDITS_MAX", 1.0)
    cluster.faults.append(refuse_writes(Code.OVERLOADED))
    assert command_here("load", "-", url=cluster.url, stdin=ROWS).returncode == 0


def test_a_batch_has_a_limited_size_so_that_it_fits_through_a_slow_link(cluster, monkeypatch):
    monkeypatch.setattr(bulk, "BATCH_BYTES_MAX", 200)
    rows = b"key,value\n" + b"".join(b"{t}%d,%b\n" % (number, b"x" * 100) for number in range(5))
    assert command_here("load", "-", url=cluster.url, stdin=rows).returncode == 0
    assert len(cluster.requests) == 3


def test_a_slow_attempt_is_reported_while_it_lasts(cluster, monkeypatch, caplog):
    def answer_after_the_report(_):
        wait_for(lambda: "the load has been waiting" in caplog.text, "the wait is reported")

    monkeypatch.setattr(delays, "QUIET_S", 0.0)
    monkeypatch.setattr(outages, "CHECK_EVERY_S", 0.01)
    cluster.rule = answer_after_the_report
    assert command_here("load", "-", url=cluster.url, stdin=ROWS).returncode == 0


@pytest.mark.usefixtures("short_timeout")
def test_a_lasting_outage_ends_a_load(cluster, monkeypatch):
    monkeypatch.setattr(outages, "RETRY_S", 0.2)
    monkeypatch.setattr(load.Job, "_skip", lambda *_: cluster.stop(0))
    done = command_here("load", "-", url=cluster.url, stdin=ROWS)
    assert done.returncode in (3, 4)  # 4 if the write was sent on the old connection
    assert "stopped after 0 rows, and may have stored later ones; a pipe" in done.stderr


def test_a_write_that_the_key_log_cannot_settle_ends_a_load(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(load, "STRETCH_ROWS", 1)
    file = tmp_path / "rows.csv"
    file.write_bytes(ROWS)
    unknown = refuse_writes(Code.UNKNOWN)
    cluster.rule = lambda got: unknown(got) if got.request.ops[0].key == b"b" else None
    done = command_here("load", str(file), url=cluster.url)
    assert done.returncode == 4
    assert "stopped after 1 row, and may have stored later ones; run the same" in done.stderr
    assert len({request.number for _, request in cluster.requests}) == 2


def test_a_cluster_that_has_never_answered_gets_only_the_timeout(monkeypatch):
    monkeypatch.setattr(outages, "RETRY_S", WAIT_S)
    large = msgpack.packb({"key": "a", "value": bytes(PART_BYTES + 1)})
    begun = time.monotonic()
    with reserved_port() as port:
        url = f"kv://{HOST}:{port}?timeout={TIMEOUT_S}"
        assert command_here("load", "-", "--format=msgpack", url=url, stdin=large).returncode == 3
    assert time.monotonic() - begun < WAIT_S
