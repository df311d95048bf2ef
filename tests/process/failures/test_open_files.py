"""More connections than the limit of open files: a node refuses them, and its store works."""

import os
import resource
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

import kvstore
from tests.support.cluster_processes import make_cluster
from tests.support.local_clusters import running
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.long

LIMIT = 512
VALUE_BYTES = 1_000_000
VALUES = 24
"""These fill three write buffers, and the store opens a log and a table for each."""


def test_idle_connections_leave_the_store_its_files(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, nodes=1)
    (node,) = cluster.nodes
    node.prefix = ["prlimit", f"--nofile={LIMIT}"]
    with running(cluster), kvstore.connect(cluster.url, timeout=WAIT_S) as db, ExitStack() as ends:
        for port in [node.port, node.http_port] * LIMIT:
            idle = socket.create_connection(("127.0.0.1", port))
            ends.callback(idle.close)
        for number in range(VALUES):
            db.put(f"k{number}", os.urandom(VALUE_BYTES), timeout=60)
        assert node.state == "running"


def test_the_redis_gateway_raises_its_limit(cluster):
    from redis import Redis

    prefix = ["prlimit", f"--nofile={LIMIT}:{2 * LIMIT}"]
    with gateway(cluster.url, prefix=prefix) as port, Redis("127.0.0.1", port) as db:
        soft, hard = resource.prlimit(db.info()["process_id"], resource.RLIMIT_NOFILE)
    assert soft == hard
