"""After its tasks have failed, a model gateway goes on, and a replica ends with the error."""

import asyncio

import aiohttp
import psutil
import pytest
from aiohttp import web

from kvstore.common import tasks
from kvstore.common.tasks import running
from kvstore.models import Registry
from kvstore.serving.gateway.replies import TimeLimits
from kvstore.serving.gateway.run import run_gateway
from kvstore.serving.ports import Port, listening
from kvstore.serving.records import PREFIX, Limits
from kvstore.serving.replica.engine import EngineSettings
from kvstore.serving.replica.run import run_replica
from tests.support.model_services import ENGINE, publish
from tests.support.task_failures import Injected, fail_task
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.long

PORT = Port(host="127.0.0.1", number=0, certs=None, grace_s=5)


@pytest.fixture(autouse=True)
def _own_cache_and_quick_restarts(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setattr(tasks, "RESTART_DELAY_S", 0.01)


def records(db, kind):
    return [value for key, value in db.scan(PREFIX) if f"{kind}:" in key]


async def start_replica(url, db, model):
    publish(Registry(db), model)
    settings = EngineSettings(command=ENGINE)
    replica = asyncio.create_task(run_replica(url, WAIT_S, PORT, model, settings))
    await until(lambda: any(one.get("revision") for one in records(db, "replica")), "it serves")
    return replica


async def test_a_gateway_finds_a_new_replica_and_records_usage(url, db, caplog):
    options = {"grpc_port": None, "origins": (), "require_tls": False, "insecure": False}
    work = run_gateway(url, WAIT_S, PORT, Limits(), TimeLimits(), wait_s=WAIT_S, **options)
    async with running(asyncio.create_task(work)), aiohttp.ClientSession() as http:
        await until(lambda: records(db, "gateway"), "the gateway runs")
        for name in (
            "kvstore lease",
            "recording of rate limits",
            "recording of usage",
            "closing of silent connections",
        ):
            for _ in range(2):  # the second failure shows that the task has gone on
                await fail_task(name)
        async with running(await start_replica(url, db, "late")):
            (gateway,) = records(db, "gateway")
            body = {"model": "late", "messages": [{"role": "user", "content": "Hi"}]}
            async with http.post(f"{gateway['url']}/v1/chat/completions", json=body) as answer:
                assert answer.status == 200
            await until(lambda: list(db.scan("model-usage:")), "the usage is recorded")
    assert "recording of usage has failed, and is restarting" in caplog.text


@pytest.mark.parametrize("vital", ["Replica.follow", "Replica.run"])
async def test_a_replica_stops_its_engine_and_ends_with_the_error(url, db, vital):
    before = set(psutil.Process().children())
    replica = await start_replica(url, db, "ending")
    engines = set(psutil.Process().children()) - before
    assert engines
    for _ in range(2):
        await fail_task("announcement")
    assert not replica.done()
    await fail_task(vital)
    with pytest.raises(Injected):
        await replica
    assert not any(engine.is_running() for engine in engines)
    assert records(db, "replica") == []


async def test_the_reload_of_the_certificate_restarts(certs, caplog):
    async with listening(web.Application(), PORT._replace(certs=certs / "node")):
        for _ in range(2):
            await fail_task("certificate reload")
    assert "certificate reload has failed, and is restarting" in caplog.text
