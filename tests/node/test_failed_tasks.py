"""Nodes go on after all of their background tasks have failed."""

import asyncio

import pytest

import kvstore
from tests.support.cluster_harness import running_cluster
from tests.support.task_failures import fail_all_tasks, tasks_named
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@pytest.mark.long
async def test_the_tasks_restart_and_no_connection_is_left_over(tmp_path, caplog):
    async with running_cluster(tmp_path, "", "", "") as cluster:
        await asyncio.sleep(1)
        links = [
            task.get_coro().cr_frame.f_locals["work"].__self__
            for site in cluster.sites
            for task in tasks_named(f"link to {site.name}")
        ]
        connections = [link._connection for link in links]
        failed = fail_all_tasks()
        assert {"topology", "automatic changes", "garbage collection", "link to n1"} <= failed
        await until(
            lambda: all(link.up and link._connection not in connections for link in links),
            "the links have new connections",
        )
        assert not any(connection.is_open for connection in connections)
        for name in failed:
            assert f"{name} has failed, and is restarting" in caplog.text
            assert tasks_named(name)
        async with kvstore.connect_async(f"kv://{cluster.sites[0].address}", timeout=WAIT_S) as db:
            await db.put_many({f"key:{number}": number for number in range(50)})
            assert await db.get("key:7") == 7
