"""The gateway goes on after its background tasks have failed."""

import asyncio

import pytest
from redis import exceptions

from kvstore.client.address import parse_url
from kvstore.redis.execution.partition import Partition
from kvstore.redis.server import RedisServer
from kvstore.security.tls import Credentials
from tests.support.task_failures import Injected, fail_all_tasks, fail_task
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


async def test_a_blocked_command_is_served_after_the_watch_has_failed(gateways, db, caplog):
    other = await gateways.client(await gateways.open())
    popping = asyncio.create_task(db.blpop("jobs"))
    realm = await gateways.servers[0].gateway.realm()
    await until(lambda: realm.database(0).waiting, "the command is blocked")
    await fail_task("gateway watch")
    await other.rpush("jobs", "first")
    assert list(await popping) == [b"jobs", b"first"]
    assert "gateway watch has failed, and is restarting" in caplog.text


async def test_writes_go_on_after_the_group_commit_has_failed(db, monkeypatch, caplog):
    async def fail_once(partition):
        monkeypatch.undo()
        raise Injected

    monkeypatch.setattr(Partition, "_gather", fail_once)
    assert await db.incr("counter") == 1
    assert await db.incr("counter") == 2
    assert "group commit has failed, and is restarting" in caplog.text


@pytest.mark.parametrize("name", ["check of access tokens", "removal of garbage"])
async def test_periodic_work_restarts(db, caplog, name):
    await db.set("key", 1)
    for _ in range(2):
        await fail_task(name)
    await until(lambda: caplog.text.count(f"{name} has failed") == 2, "both failures are logged")


async def test_a_failed_session_closes_its_connection(gateways, db, caplog):
    connection = await db.connection_pool.get_connection()
    await connection.send_command("BLPOP", "jobs", 0)
    realm = await gateways.servers[0].gateway.realm()
    await until(lambda: realm.database(0).waiting, "the command is blocked")
    fail_all_tasks()
    with pytest.raises(exceptions.ConnectionError):
        await connection.read_response()
    assert "its connection is closed" in caplog.text
    assert await db.set("key", 1)


async def test_the_reload_of_the_certificate_restarts(certs, gateways, caplog):
    server = RedisServer(parse_url(f"kv://{gateways.cluster.sites[0].address}"))
    await server.start("127.0.0.1", 0, Credentials(certs / "node"))
    for _ in range(2):  # the second failure shows that the task has restarted
        await fail_task("certificate reload")
    await server.close()
    assert "certificate reload has failed, and is restarting" in caplog.text
