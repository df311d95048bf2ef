"""The clients of `make check PARTS=nemesis` on a healthy cluster: all operations, no violation."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from random import Random
from types import SimpleNamespace

import pytest

import kvstore
from tests.nemesis.backups import faults_of, run_backups
from tests.nemesis.clients import ClientSettings, run_process
from tests.nemesis.http_client import HttpClient
from tests.nemesis.judge import Verdict, judge_chunk
from tests.nemesis.ledger import chunks_in, read_rows
from tests.nemesis.phantoms import run_workers
from tests.nemesis.tellers import run_tellers
from tests.nemesis.wide_transactions import keys_of, run_wide_clients
from tests.support.cluster_processes import command_here, running_cluster
from tests.support.waiting import WAIT_S, wait_for

OPERATIONS = 150
SEED = 1


@pytest.fixture
def cluster(tmp_path_factory):
    """Not the shared cluster, because a transaction across slots changes a cluster for good."""
    with running_cluster(tmp_path_factory.mktemp("nodes"), extra=["--slot-count", "16"]) as found:
        yield found


@pytest.mark.long
def test_clients_of_three_kinds_have_one_history(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.nemesis.clients.TIMEOUTS", (60.0,))  # the most that HTTP allows
    stop = threading.Event()
    errors: list[str] = []
    queue = SimpleNamespace(put=errors.append)
    addresses = [f"{node.host}:{node.http_port}" for node in cluster.nodes]
    totals = {kind: SimpleNamespace(value=0) for kind in ("async", "sync", "http")}
    threads = []
    for kind, total in totals.items():
        settings = ClientSettings(kind, cluster.url, addresses, 2, SEED, tmp_path, 0.0)
        arguments = (settings, stop, total, queue)
        threads.append(threading.Thread(target=run_process, args=arguments))
        threads[-1].start()
    try:
        enough = lambda: all(total.value >= OPERATIONS for total in totals.values())  # noqa: E731
        wait_for(enough, "all kinds have done enough")
    finally:
        stop.set()
        for thread in threads:
            thread.join()
    verdict = Verdict()
    for chunk in chunks_in(tmp_path):
        verdict.merge(judge_chunk(tmp_path, chunk, [], 0.1))
    assert errors == verdict.violations == verdict.undecided == []
    assert verdict.calm.answered > 0.99 * verdict.calm.total
    done = {type(row.event.action).__name__ for row in read_rows(tmp_path)}
    assert done == {"Put", "Get", "Delete", "Incr", "Swap", "Touch", "Batch"}


@pytest.mark.long
def test_an_update_by_http_that_conflicts_until_its_timeout_raises_deadline_exceeded(
    cluster, monkeypatch
):
    timeout = 60.0
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr("tests.nemesis.http_client.time", clock)
    addresses = [f"{node.host}:{node.http_port}" for node in cluster.nodes]
    with closing(HttpClient(addresses, timeout, Random(SEED))) as client:

        def write_first_and_use_up_the_time(_):
            client.put("key", "other writer")
            clock.monotonic = lambda: time.monotonic() + timeout
            return "update"

        with pytest.raises(kvstore.DeadlineExceeded):
            client.update("key", write_first_and_use_up_the_time)
        assert client.get_entry("key").value == "other writer"


@pytest.mark.long
def test_transactions_are_whole_in_histories_and_backups(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.nemesis.tellers.TIMEOUTS", (60.0,))
    monkeypatch.setattr("tests.nemesis.phantoms.TIMEOUTS", (60.0,))
    monkeypatch.setattr("tests.nemesis.backups.PAUSE_S", 0.1)
    opened, stop, errors = threading.Event(), threading.Event(), []
    queue = SimpleNamespace(put=errors.append)
    totals = tagged, untagged, wide, backups, *scans = [SimpleNamespace(value=0) for _ in range(6)]
    with ThreadPoolExecutor(4) as pool:
        running = [
            pool.submit(
                run_tellers, cluster.url, SEED, "", opened, stop, [tagged, untagged], queue
            ),
            pool.submit(run_workers, cluster.url, SEED, stop, scans, queue),
            pool.submit(run_wide_clients, cluster.url, SEED, tmp_path, stop, wide, queue),
            pool.submit(run_backups, cluster.url, tmp_path / "saved", opened, stop, backups, queue),
        ]
        try:
            wait_for(lambda: errors or min(t.value for t in totals) >= 3, "all have done enough")
        finally:
            stop.set()
            opened.set()
    for work in running:
        work.result()
    verdict = Verdict()
    for chunk in chunks_in(tmp_path):
        verdict.merge(judge_chunk(tmp_path, chunk, [], 0.1))
    assert errors == verdict.violations == verdict.undecided == []
    with kvstore.connect(cluster.url, timeout=WAIT_S) as db:
        db.incr("account:0")
        db.incr("phantoms/tally:0")
        db.put(keys_of(0)[7], "half a transaction")
    assert command_here("backup", str(tmp_path / "saved"), url=cluster.url).returncode == 0
    of_bank, of_votes, of_wide = faults_of(tmp_path / "saved")
    assert "bank: the sum" in of_bank
    assert "votes: the counters" in of_votes
    assert "a part of a transaction" in of_wide
