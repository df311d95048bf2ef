"""Clients inside Dask's workers and Flask's async views."""

from concurrent.futures import ThreadPoolExecutor

import psutil
import pytest

import kvstore
from tests.support.waiting import WAIT_S

pytestmark = [pytest.mark.libraries, pytest.mark.filterwarnings("default")]


def test_a_dask_worker_needs_one_connection_to_a_node_per_thread(db, cluster, tmp_path):
    from distributed import Client, LocalCluster

    ports = {int(node.address.rpartition(":")[2]) for node in cluster.nodes}

    def count_connections():
        connections = psutil.Process().net_connections()
        return sum(one.raddr.port in ports for one in connections if one.raddr)

    workers = LocalCluster(
        n_workers=1,
        threads_per_worker=2,
        host="127.0.0.1",
        dashboard_address="127.0.0.1:0",
        local_directory=tmp_path,
    )
    with workers, Client(workers) as dask:
        tasks = dask.map(lambda _: db.incr("tasks", timeout=WAIT_S), range(200))
        assert sorted(dask.gather(tasks)) == list(range(1, 201))
        assert 1 <= dask.submit(count_connections).result() <= 2 * len(ports)


def test_async_views_can_use_a_blocking_client_or_an_asyncio_client_of_their_own(db):
    from flask import Flask

    app = Flask(__name__)
    app.testing = True

    @app.get("/blocking")
    async def with_blocking_client():
        return [db.incr("visits", timeout=WAIT_S)]

    @app.get("/own")
    async def with_own_client():
        async with kvstore.connect_async(timeout=WAIT_S) as own:
            return [await own.incr("visits")]

    def visit(path):
        return app.test_client().get(path).json[0]

    with ThreadPoolExecutor(4) as threads:
        assert sorted(threads.map(visit, ["/blocking", "/own"] * 10)) == list(range(1, 21))
