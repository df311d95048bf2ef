"""Programs whose threads are greenlets of gevent: a call that waits must not stop the others."""

import subprocess
import sys

import pytest

from kvstore.security.certificates import create_authority, create_node_certificate
from tests.support.local_clusters import free_ports

pytestmark = pytest.mark.libraries

EMBEDDED = """
from gevent import monkey; monkey.patch_all()
import sys, gevent, kvstore
with kvstore.open(sys.argv[1]) as db:
    jobs = [gevent.spawn(db.incr, "visits") for _ in range(20)]
    gevent.joinall(jobs)
    assert sorted(job.value for job in jobs) == list(range(1, 21))
"""

BACKGROUND_SYNC = """
from gevent import monkey; monkey.patch_all()
import gevent, sys, threading, time, kvstore
from kvstore.storage.rocksdb import RocksEngine
threads, sync = [], RocksEngine.sync_and_mark
with kvstore.open(sys.argv[1], durability="os") as db:
    RocksEngine.sync_and_mark = lambda self: threads.append(threading.get_native_id()) or sync(self)
    gevent.get_hub().threadpool.maxsize = 0  # as if the program used all its threads
    db.put("a", 1)
    while not threads:
        time.sleep(0.01)
assert threads[0] != threading.get_native_id()
"""

TLS = """
from gevent import monkey; monkey.patch_all()
import sys, kvstore
with kvstore.connect(sys.argv[1], timeout=100) as db:
    db.put("a", "b" * 1_000_000)
    assert len(db.get("a")) == 1_000_000
"""


def run(program, argument):
    pytest.importorskip("gevent")
    subprocess.run([sys.executable, "-c", program, str(argument)], check=True, timeout=150)


def test_the_embedded_store_works_with_gevent(tmp_path):
    run(EMBEDDED, tmp_path)


def test_a_background_sync_does_not_run_on_the_thread_of_the_greenlets(tmp_path):
    run(BACKGROUND_SYNC, tmp_path)


def test_connections_with_tls_work_with_gevent(tmp_path):
    certs = tmp_path / "certs"
    create_authority(certs)
    create_node_certificate(certs, certs / "node", ["127.0.0.1"])
    port = free_ports(2)
    options = ("--port", str(port), "--http-port", str(port + 1), "--certs", str(certs / "node"))
    with subprocess.Popen(
        [
            sys.executable,
            "-m",
            "kvstore",
            "serve",
            "--new-cluster",
            "--data-dir",
            str(tmp_path / "data"),
            *options,
        ]
    ) as node:
        try:
            run(TLS, f"kv://127.0.0.1:{port}/?certs={certs}")
        finally:
            node.terminate()
