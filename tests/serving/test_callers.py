"""How a model gateway checks keys, against a real node."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server

import kvstore
from kvstore.security.guard import Refusal
from kvstore.security.node_security import NodeSecurity
from kvstore.security.tokens import revoke_token
from kvstore.serving.calls import COMPLETIONS
from kvstore.serving.gateway import callers as module
from kvstore.serving.gateway.callers import Callers
from kvstore.serving.gateway.exchange import Upstream
from kvstore.serving.gateway.gateway import Gateway
from kvstore.serving.gateway.replicas import Replicas
from kvstore.serving.gateway.replies import TimeLimits
from kvstore.serving.gateway.usage import Usage
from kvstore.serving.problems import Problem
from kvstore.serving.records import Limits, replica_key
from tests.support.certificates import WAIT_MS, administration, make_token
from tests.support.cluster_harness import running_cluster
from tests.support.task_failures import fail_task
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time


@asynccontextmanager
async def store_with_keys(certs, tmp_path):
    """Run a secure node with the keys of Ada and Bob, for the model "chat"."""
    async with (
        running_cluster(tmp_path, "", security=lambda: NodeSecurity(certs / "node")) as cluster,
        administration(cluster.sites[0], certs) as record,
    ):
        (site,) = cluster.sites
        rights = {"prometheus": b"model-usage:", "ada": b"model:{chat}", "bob": b"model:{chat}"}
        keys = {name: await make_token(record, name, read=[may]) for name, may in rights.items()}

        def is_valid(name):
            return not isinstance(site.node.security.guard.admit(keys[name], "", "test"), Refusal)

        async def revoke(name):
            await record.change(lambda known: (revoke_token(known, name), None), WAIT_MS)
            await until(lambda: not is_valid(name), "the node refuses the key")

        await until(lambda: is_valid("bob"), "the node knows the keys")
        # The folder has the administrator's certificate, which must not extend any key's rights.
        url = f"kv://{site.address}/?certs={certs}&connect_timeout={WAIT_S}"
        callers = Callers(url)
        yield SimpleNamespace(site=site, url=url, callers=callers, revoke=revoke, **keys)
        tasks = [valid.recheck_task for valid in callers._valid.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


@pytest.fixture(autouse=True)
def _patient(monkeypatch):
    monkeypatch.setattr(module, "_TIMEOUT_S", WAIT_S)
    monkeypatch.setattr(module, "_RECHECK_S", 0.05)


async def status(store, key, model="chat"):
    try:
        await store.callers.admit(key, model)
    except Problem as problem:
        return problem.status
    return 200


async def test_keys_and_models_are_only_text(certs, tmp_path):
    async with store_with_keys(certs, tmp_path) as store:
        file = tmp_path / "ada.token"
        file.write_text(store.ada)
        for key in (f"@{file}", f"@{file}.missing", f"{store.ada}@", "a.\udcff", "a." * 10**6):
            assert await status(store, key) == 401
        for key in ("may not.x", "x.may not", ".", f"{store.ada.partition('.')[0]}."):
            assert await status(store, key, "") == 401
        for model in ("may not", "chat}", "../chat", "chat?", "c" * 10_000):
            assert await status(store, "a.b", model) == 401
            assert await status(store, store.ada, model) == 404
        assert await status(store, store.ada) == 200


async def test_an_idle_key_that_was_revoked_stays_refused_in_an_outage(
    certs, tmp_path, monkeypatch
):
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.ada) == await status(store, store.bob) == 200
        await store.revoke("bob")
        await until(lambda: store.bob not in store.callers._valid, "the gateway notices")
        monkeypatch.setattr(module, "_TIMEOUT_S", 0.1)
        monkeypatch.setattr(module, "_CACHE_TTL_S", 0)
        store.callers._valid[store.ada].db._driver.timeout = 0.1
        await store.callers._valid[store.ada].check()  # none with the long timeout is under way
        await store.site.stop()
        assert await status(store, store.bob) == 401
        assert await status(store, store.ada) == await status(store, store.ada, "") == 200
        assert await status(store, "never.seen") == 503


async def test_requests_wait_for_a_check_that_is_overdue(certs, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_RECHECK_S", WAIT_S)  # as in a gateway that was frozen
    monkeypatch.setattr(module, "_CACHE_TTL_S", 0.5)
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.bob) == 200
        await store.revoke("bob")
        await until(lambda: store.callers._valid[store.bob].is_overdue, "the answer is old")
        leaving = asyncio.create_task(status(store, store.bob))
        await asyncio.sleep(0)
        leaving.cancel()
        assert await asyncio.gather(*(status(store, store.bob) for _ in range(20))) == [401] * 20


async def test_a_stream_ends_when_its_key_is_revoked(certs, tmp_path):
    async def endless(request):
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        while True:
            await response.write(b'data: {"choices": [{"text": "word"}]}\n\n')
            await asyncio.sleep(0.05)

    app = web.Application()
    app.router.add_post("/v1/completions", endless)
    async with (
        store_with_keys(certs, tmp_path) as store,
        Server(app) as replica,
        aiohttp.ClientSession() as http,
        kvstore.connect_async(store.url) as db,
    ):
        replicas, usage = Replicas(), Usage(db, {}, Limits())
        record = {"model": "chat", "url": f"http://127.0.0.1:{replica.port}", "secret": "s"}
        replicas.update(replica_key("chat", "one"), record | {"revision": 1})
        times = TimeLimits(first_text=WAIT_S, silence=WAIT_S)
        gateway = Gateway(db, Upstream(http, replicas, times, WAIT_S), store.callers, usage)
        question = b'{"model": "chat", "prompt": "Go on", "stream": true}'
        sent = []

        async def send(_, events):
            if not sent:
                await store.revoke("bob")
            sent.append(events)

        with pytest.raises(Problem, match="this key is not valid"):
            await gateway.answer(store.bob, COMPLETIONS, question, {}, send)
        assert b"word" in sent[0]


async def test_a_key_that_may_use_nothing_is_not_checked_again_and_again(
    certs, tmp_path, monkeypatch
):
    monkeypatch.setattr(module, "_UNUSED_S", 0.2, raising=False)
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.ada, "other") == 404
        await until(lambda: store.ada not in store.callers._valid, "the gateway forgets it")
        assert await status(store, store.ada) == 200


async def test_a_key_for_the_metrics_alone_works_in_an_outage(certs, tmp_path, monkeypatch):
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.prometheus, "") == 200
        assert await status(store, store.bob) == 200
        await store.revoke("bob")
        await until(lambda: store.bob not in store.callers._valid, "keys were checked again")
        monkeypatch.setattr(module, "_TIMEOUT_S", 0.1)
        monkeypatch.setattr(module, "_CACHE_TTL_S", 0)
        store.callers._valid[store.prometheus].db._driver.timeout = 0.1
        await store.site.stop()
        assert await status(store, store.prometheus, "") == 200


async def test_a_valid_key_does_not_wait_behind_unknown_ones(certs, tmp_path, monkeypatch):
    monkeypatch.setattr(module, "_RECHECK_S", WAIT_S)
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.ada, "") == 200
        store.callers._new_key_checks = asyncio.Semaphore(0)  # unknown keys have taken every turn
        assert await status(store, store.ada) == 200
        assert await status(store, store.ada, "other") == 404


async def test_only_keys_made_for_it_may_see_the_usage(certs, tmp_path):
    async with store_with_keys(certs, tmp_path) as store:
        await store.callers.admit_to_usage(store.prometheus)
        assert await status(store, store.prometheus) == 404
        with pytest.raises(Problem, match="--read model-usage:"):
            await store.callers.admit_to_usage(store.ada)


async def test_a_key_whose_recheck_has_failed_can_still_be_revoked(certs, tmp_path, caplog):
    async with store_with_keys(certs, tmp_path) as store:
        assert await status(store, store.bob) == 200
        await fail_task("recheck of an API key")
        await until(lambda: "recheck of an API key has failed" in caplog.text, "it is logged")
        await store.revoke("bob")
        assert await status(store, store.bob) == 401
