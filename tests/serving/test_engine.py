"""What a replica finds out about an engine, and when it gives one up."""

import asyncio
import json
import sys
import time
from contextlib import asynccontextmanager
from types import SimpleNamespace

import aiohttp
import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from kvstore.serving.records import EXTERNAL
from kvstore.serving.replica import engine as engine_module
from kvstore.serving.replica.engine import Engine, EngineFailed, EngineSettings
from kvstore.serving.replica.engine_process import without_credentials
from kvstore.serving.replica.port import replica_app
from tests.support.model_services import ENGINE
from tests.support.task_failures import Injected, fail_task
from tests.support.waiting import until

pytestmark = pytest.mark.virtual_time


@pytest.fixture(autouse=True)
def quick_probes(monkeypatch):
    monkeypatch.setattr(engine_module, "_PROBE_S", 0.02)


@asynccontextmanager
async def running(folder=None, facts=None, **settings):
    """Start an engine behind the port of a replica; give it, and a function that asks there."""
    if folder:
        (folder / "facts.json").write_text(json.dumps(facts or {}))
        settings.setdefault("command", ENGINE)
    async with aiohttp.ClientSession() as http:
        engine = Engine(EngineSettings(**settings), http, "chat", 1 if folder else EXTERNAL, folder)
        await engine.start()
        engine.watch(lambda: None)
        app = replica_app(SimpleNamespace(engine=engine, secret="s", model="chat"))
        try:
            async with TestClient(TestServer(app), headers={"Authorization": "Bearer s"}) as client:

                async def ask(prompt, path="chat/completions", **fields):
                    body = {"model": "chat", "messages": [{"content": prompt}], **fields}
                    async with client.post(f"/v1/{path}", json=body) as answer:
                        return answer.status, await answer.text()

                yield engine, ask
        finally:
            await engine.stop(0)


@asynccontextmanager
async def external(answer, **settings):
    """Run an engine in this process. It lists two names, and asks for a key."""

    async def handle(request):
        if request.headers.get("Authorization") != "Bearer key":
            raise web.HTTPUnauthorized
        if request.method == "GET":
            return web.json_response({"data": [{"id": "qwen3:8b"}, {"id": "gemma:2b"}]})
        return await answer(request)

    app = web.Application()
    app.router.add_route("*", "/v1/{path:.*}", handle)
    settings = {"key": "key", "name": "qwen3:8b", **settings}
    async with (
        TestServer(app) as server,
        running(url=f"http://127.0.0.1:{server.port}", **settings) as found,
    ):
        yield found


async def echo(request):
    return web.Response(body=await request.read())


@pytest.mark.long
async def test_an_engine_is_asked_by_the_names_that_it_lists(tmp_path):
    listed = {"names": ["qwen3:8b", "adapter", "private"]}
    async with running(tmp_path, listed, extra_names=["adapter", "gone"]) as (engine, ask):
        assert engine.names == ("adapter",)
        assert engine.continues
        assert '"model": "qwen3:8b"' in (await ask("Hi"))[1]
        assert '"model": "adapter"' in (await ask("Hi", model="adapter"))[1]
        assert (await ask("Hi", model="gone"))[0] == 503
        assert (await ask("Hi", model="private"))[0] == 503
        for path in ("responses", "messages", "messages/count_tokens"):
            assert (await ask("Hi", path))[0] == 200


async def test_an_engine_that_cannot_continue_serves_and_its_folder_is_no_name(tmp_path):
    async with running(tmp_path, {"continues": False}) as (engine, _):
        assert (engine.continues, engine.names) == (False, ())


async def test_an_embedding_model_serves(tmp_path):
    async with running(tmp_path, {"embeds": True}) as (_, ask):
        assert (await ask("Hi", "embeddings"))[0] == 200


async def test_a_cause_on_stdout_is_reported_and_both_streams_are_passed_on(tmp_path, capfd):
    log = "WorkerProc failed to start.\nValueError: too large"
    last = "RuntimeError: See root cause above."
    program = f"print({log!r}, end=''); raise SystemExit({last!r})"
    with pytest.raises(EngineFailed, match=r"status 1 \(ValueError: too large\)"):
        async with running(tmp_path, command=[sys.executable, "-c", program]):
            pass
    out, err = capfd.readouterr()
    assert log in out
    assert last in err


async def test_an_external_engine_gets_its_key_and_the_request_as_it_is():
    async with external(echo, name="gemma:2b") as (_, ask):
        assert await ask("é", seed=10**30) == (
            200,
            f'{{"model":"gemma:2b","messages":[{{"content": "\\u00e9"}}],"seed":{10**30}}}',
        )
    with pytest.raises(EngineFailed, match="401"):
        async with external(echo, key="wrong"):
            pass


async def test_callers_reach_only_the_models_that_were_given():
    async with external(echo, name="gemma:2b") as (engine, ask):
        assert engine.names == ("gemma:2b",)
        assert (await ask("Hi", model="qwen3:8b"))[0] == 503
        assert json.loads((await ask("Hi", Model="qwen3:8b"))[1]).keys() == {"model", "messages"}
    async with external(echo, name="", extra_names=["qwen3:8b"]) as (engine, ask):
        assert (engine.name, engine.names) == ("gemma:2b", ("qwen3:8b",))
        assert json.loads((await ask("Hi", model="qwen3:8b"))[1])["model"] == "qwen3:8b"
    with pytest.raises(EngineFailed, match=r"lists several models: .* --engine-model"):
        async with external(echo, name=""):
            pass


@pytest.mark.long
async def test_an_external_engine_is_tested_for_continuing(tmp_path):
    async with running(tmp_path) as (started, _), running(url=started.api.url) as (engine, _):
        assert engine.continues


async def test_no_connection_to_llama_cpp_is_used_twice():
    async def answer(request):
        return web.Response(text=f"{request.keep_alive}", headers={"Server": "llama.cpp"})

    async with external(answer) as (_, ask):
        assert await ask("Hi") == (200, "False")


@pytest.mark.parametrize("server", ["llama.cpp", "uvicorn"])
async def test_open_requests_end_only_if_an_engine_that_closes_its_port_abandons_them(server):
    is_asked, may_finish = asyncio.Event(), asyncio.Event()

    async def answer(request):
        if "long" in await request.text():
            is_asked.set()
            await may_finish.wait()
        return web.Response(text="done", headers={"Server": server, "Connection": "close"})

    app = web.Application()
    app.router.add_route("*", "/{path:.*}", answer)
    async with TestServer(app) as site, running(url=str(site.make_url(""))) as (engine, ask):
        asking = asyncio.create_task(ask("long"))
        await is_asked.wait()
        (listener,) = site.runner.sites
        listener._server.close()
        if server == "llama.cpp":
            await until(asking.done, "the request ends")
            assert isinstance(asking.exception(), aiohttp.ServerDisconnectedError)
        else:  # it may be finishing its answers, as vLLM does with --shutdown-timeout
            engine.suspect()
            await until(lambda: engine.failure, "it is probed")
            may_finish.set()
            assert await asking == (200, "done")


async def test_an_engine_that_only_fails_is_given_up(tmp_path):
    async with running(tmp_path) as (engine, ask):
        assert (await ask("fail"))[0] == 500
        await until(lambda: engine.failure, "it is probed")
        assert "keeps failing: 500" in engine.failure


async def test_an_engine_that_fails_inside_its_streams_is_given_up():
    has_failed = False

    async def answer(request):
        if not (await request.json()).get("stream"):
            return web.Response(status=500 if has_failed else 200)
        return web.Response(text='data: {"error": {}}\n\n', content_type="text/event-stream")

    async with external(answer) as (engine, ask):
        has_failed = True
        await ask("Hi", stream=True)
        await until(lambda: engine.failure, "it is probed")


@pytest.mark.parametrize("probes", ["wait", "fail"])
async def test_an_engine_whose_other_answers_flow_is_kept(probes):
    is_busy, probed = False, []

    async def answer(request):
        if is_busy and "Hello" in await request.text():
            probed.append(time.monotonic())
            engine.suspect()
            await ask("Hi")
            await asyncio.sleep(1.5 if probes == "wait" else 0)
            raise web.HTTPInternalServerError
        return await echo(request)

    async with external(answer, silence_s=1) as (engine, ask):
        is_busy = True
        engine.suspect()
        await until(lambda: len(probed) > (1 if probes == "wait" else 5), "it is probed again")
        assert not engine.failure


WITH_A_WORKER = """
import json, os, runpy, subprocess, sys
worker = subprocess.Popen([sys.executable, "-c", "import time; time.sleep(300)"],
    start_new_session=True)
sys.argv = sys.argv[1:]
with open(sys.argv[1] + "/seen", "w") as file:
    json.dump([worker.pid, dict(os.environ)], file)
runpy.run_path(sys.argv[0])
"""


@pytest.mark.parametrize("passes_token", [False, True])
async def test_an_engine_gets_no_token_and_leaves_no_worker(tmp_path, monkeypatch, passes_token):
    monkeypatch.setenv("KVSTORE_TOKEN", "secret-1")
    monkeypatch.setenv("KVSTORE_URL", "kv://secret-2@127.0.0.1")
    command = (sys.executable, "-c", WITH_A_WORKER, *ENGINE[1:])
    async with running(tmp_path, command=command, passes_token=passes_token):
        pid, environment = json.loads((tmp_path / "seen").read_text())
        worker = psutil.Process(pid)
    assert ("secret-1" in str(environment)) == ("secret-2" in str(environment)) == passes_token
    assert environment["KVSTORE_URL"].endswith("127.0.0.1")
    await until(lambda: not worker.is_running() or worker.status() == "zombie", "the worker ends")


@pytest.mark.parametrize(
    ("url", "inherited"),
    [
        ("kv://db1,db2:7500,[::1]:7401", "kv://db1,db2:7500,[::1]:7401"),
        (" kv://db1/?timeout=2.5\n", "kv://db1/?timeout=2.5"),
        ("kv://secret@db1,db2/?certs=/home/a@b&timeout=2", "kv://db1,db2/?timeout=2"),
        ("kv://sec@ret@db1?tls=true", "kv://db1?tls=true"),
        ("kv://db1?%63erts=/etc/certs", "kv://db1"),
        ("kv://secret@db1", "kv://db1"),
        ("kv://sec?ret@db1", None),
        ("kv://sec/ret@db1", None),
        ("secret@db1", None),
        ("", None),
    ],
)
def test_an_engine_inherits_the_address_without_credentials(url, inherited):
    given = {"KVSTORE_URL": url, "KVSTORE_TOKEN": "secret", "KVSTORE_CERTS": "/c", "HOME": "/h"}
    kept = without_credentials(given)
    assert kept.pop("KVSTORE_URL", None) == inherited
    assert kept == {"HOME": "/h"}


@pytest.mark.parametrize("token", ["secret", "@no-such-file"])
def test_an_engine_inherits_the_address_even_if_the_token_cannot_be_used(monkeypatch, token):
    monkeypatch.setenv("KVSTORE_TOKEN", token)
    assert without_credentials({"KVSTORE_URL": "kv://db1"}) == {"KVSTORE_URL": "kv://db1"}


@pytest.mark.long
async def test_an_engine_that_answers_in_time_may_be_slow_to_continue(tmp_path, monkeypatch):
    async def continues(*_):
        monkeypatch.setattr(loop, "time", lambda: now() + EngineSettings.start_s)
        await asyncio.sleep(0.01)
        return False

    loop = asyncio.get_running_loop()
    now = loop.time
    monkeypatch.setattr(engine_module.EngineApi, "continues", continues)
    async with running(tmp_path) as (_, ask):
        assert (await ask("Hello"))[0] == 200


@pytest.mark.long
async def test_the_exit_of_an_engine_is_noticed_after_its_monitors_have_failed(
    tmp_path, monkeypatch
):
    watch = Engine.watch

    def watch_with_a_failure(engine, on_change):
        async def fail_once():
            del engine._process.ended
            raise Injected

        engine._process.ended = fail_once
        watch(engine, on_change)

    monkeypatch.setattr(Engine, "watch", watch_with_a_failure)
    async with running(tmp_path) as (engine, _):
        for name in ("health check of the engine", "refresh of the engine's model names"):
            for _ in range(2):  # the second failure shows that the task has restarted
                await fail_task(name)
        await engine._process.stop(at_once=True)
        await until(lambda: "exited" in engine.failure, "the exit is noticed")


@pytest.mark.long
async def test_an_engine_is_stopped_even_if_the_wait_for_its_requests_fails(tmp_path):
    async with running(tmp_path) as (engine, _):
        with engine.answering():
            stopping = asyncio.create_task(engine.stop(60), name="stop")
            await fail_task("stop")
            with pytest.raises(Injected):
                await stopping
        assert engine._process._process.returncode is not None
