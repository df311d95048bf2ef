"""Whose fault an outcome is, and what is booked. The tests' engines stand in for replicas."""

import asyncio
import gzip
import itertools
import json
import re
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from urllib.parse import urlsplit

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer as Server
from msgspec.structs import replace
from prometheus_client.parser import text_string_to_metric_families

import kvstore
from kvstore.models.aio.trials import canary_key
from kvstore.serving import ports
from kvstore.serving.calls import CHAT, check
from kvstore.serving.gateway import gateway as gateway_module
from kvstore.serving.gateway.callers import Callers
from kvstore.serving.gateway.exchange import Upstream
from kvstore.serving.gateway.gateway import Gateway
from kvstore.serving.gateway.http_api import HttpApi
from kvstore.serving.gateway.metrics import GatewayMetrics, Outcome
from kvstore.serving.gateway.replicas import KnownReplica, Replicas
from kvstore.serving.gateway.replies import Attempt, ReplicaFailed, TimeLimits
from kvstore.serving.gateway.usage import Usage
from kvstore.serving.problems import Problem
from kvstore.serving.records import Limits, ReplicaRecord, limits_key, replica_key
from tests.support.cluster_harness import running_cluster
from tests.support.local_clusters import free_ports
from tests.support.paths import PROGRAMS
from tests.support.waiting import WAIT_S, until

pytestmark = pytest.mark.virtual_time

FACTS = {"Tokyo": "It is in Japan.", "slow": "word " * 100_000}
COMMENT = b":\n\n"
END = b'data: {"choices": [{"index": 0, "finish_reason": "stop"}]}\n\ndata: [DONE]\n\n'


def event(text):
    chunk = {"choices": [{"index": 0, "delta": {"content": text}}]}
    return f"data: {json.dumps(chunk)}\n\n".encode()


class Service:
    """A gateway in this process."""

    def __init__(self, stack, folder):
        self.records = {}
        self.processes = {}
        self._stack, self._folder = stack, folder

    async def start(self, limits, wait_s=WAIT_S, require_tls=False, **times):
        self.replicas = Replicas(require_tls=require_tls)
        enter = self._stack.enter_async_context
        (site,) = (await enter(running_cluster(self._folder, ""))).sites
        url = f"kv://{site.address}"
        db = await enter(kvstore.connect_async(url))
        self.http = await enter(aiohttp.ClientSession())
        upstream = Upstream(self.http, self.replicas, TimeLimits(**times), wait_s)
        self.callers = Callers(url)
        self.gateway = Gateway(db, upstream, self.callers, Usage(db, self.records, limits))
        app = HttpApi(self.gateway, (), has_keys=False, is_local=True).app()
        self.url = await enter(ports.listening(app, ports.Port("127.0.0.1", 0, None, 1)))

    async def engine(self, name="one", model="chat", record=None, **facts):
        folder, port = self._folder / name, free_ports(1)
        folder.mkdir()
        (folder / "facts.json").write_text(json.dumps(FACTS | facts))
        command = [sys.executable, PROGRAMS / "toy_engine.py", folder, str(port)]
        process = await asyncio.create_subprocess_exec(*command)
        self.processes[name] = process
        self._stack.push_async_callback(process.wait)
        self._stack.callback(process.kill)

        def listens():
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        await until(listens, "the engine listens")
        return self._register(name, model, port, record)

    async def streaming_engine(self, pause_s, **streams):
        """Start an engine on this event loop, so that its pauses are in virtual time.

        `streams` has the pieces of the answer to each prompt. Other prompts get no answer.
        """

        async def answer(request):
            prompt = (await request.json())["messages"][-1]["content"]
            if prompt not in streams:
                await asyncio.Event().wait()
            response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
            await response.prepare(request)
            for piece in streams[prompt]:
                await response.write(piece)
                await asyncio.sleep(pause_s)
            return response

        app = web.Application()
        app.router.add_post("/v1/chat/completions", answer)
        server = await self._stack.enter_async_context(Server(app))
        return self._register("one", "chat", server.port)

    def _register(self, name, model, port, record=None):
        usual = {"model": model, "url": f"http://127.0.0.1:{port}", "secret": "s", "revision": 1}
        self.replicas.update(replica_key(model, name), usual | (record or {}))
        return self.replicas.named(model, name)

    def post(self, prompt, path="chat/completions", **fields):
        body = {"model": "chat", "messages": [{"role": "user", "content": prompt}], **fields}
        return self.http.post(f"{self.url}/v1/{path}", json=body)

    async def ask(self, *arguments, **fields):
        async with self.post(*arguments, **fields) as response:
            return response.status, await response.text()

    def counted(self, metric, label):
        """Return a counter of the gateway, by one of its labels."""
        families = text_string_to_metric_families(self.gateway._metrics.exposition().decode())
        name = f"kvstore_models_{metric}_total"
        samples = (each for family in families for each in family.samples if each.name == name)
        return {sample.labels[label]: sample.value for sample in samples}

    @asynccontextmanager
    async def connection(self, text):
        reader, writer = await asyncio.open_connection("127.0.0.1", urlsplit(self.url).port)
        writer.write(text)
        try:
            yield reader
        finally:
            writer.transport.abort()


@pytest.fixture
async def service(tmp_path, monkeypatch):
    monkeypatch.setattr("kvstore.serving.gateway.limits._TIMEOUT_S", WAIT_S)
    monkeypatch.setattr("kvstore.serving.gateway.watchdog._INTERVAL_S", 0.05)
    async with AsyncExitStack() as stack:
        yield Service(stack, tmp_path)


async def test_each_endpoint_is_passed_on_and_booked(service):
    await service.start(Limits())
    await service.engine()
    await service.engine("vectors", "search", embeds=True)
    for path in ("chat/completions", "messages", "responses"):
        for stream in (False, True):
            status, text = await service.ask("Where is Tokyo?", path, stream=stream)
            assert (status, "Japan" in text) == (200, True)
    assert service.counted("tokens", "kind") == {"prompt": 6 * 3, "answer": 6 * 4}
    assert await service.ask("one two", "messages/count_tokens") == (200, '{"input_tokens": 2}')
    assert service.counted("tokens", "kind") == {"prompt": 6 * 3, "answer": 6 * 4}
    assert (await service.ask("one two", "embeddings", model="search"))[0] == 200
    assert (await service.ask("", "rerank", model="search", query="a", documents=["a"]))[0] == 200
    assert service.counted("tokens", "kind") == {"prompt": 2 + 1, "answer": 0}
    assert (await service.ask("one", "embeddings"))[0] == 404


async def test_a_bad_request_gets_the_engines_error_and_costs_nothing(service):
    await service.start(Limits())
    replica = await service.engine()
    for stream in (False, True):
        status, text = await service.ask("wrong", stream=stream)
        assert (status, json.loads(text)["error"]["message"]) == (
            400,
            "this schema is not supported",
        )
    assert not replica.is_ejected
    assert service.counted("tokens", "kind") == service.counted("replica_failures", "replica") == {}


async def test_a_request_that_the_engine_forbids_is_not_sent_again(service):
    await service.start(Limits(), wait_s=0)
    replica = await service.engine()
    status, text = await service.ask("forbidden")
    assert (status, json.loads(text)["error"]["message"]) == (403, "the filter refuses this")
    assert not replica.is_ejected


@pytest.mark.long
async def test_a_response_cannot_go_on_with_an_adapter_that_its_replica_lacks(service):
    await service.start(Limits(), wait_s=0)
    await service.engine()
    previous = json.loads((await service.ask("Tokyo", "responses"))[1])["id"]
    await service.engine("two", record={"names": ["adapter"]})
    status, text = await service.ask(
        "Tokyo", "responses", model="adapter", previous_response_id=previous
    )
    assert (status, "previous_response_not_found" in text) == (400, True)


async def test_half_of_a_whole_answer_is_a_failure(service):
    await service.start(Limits())
    await service.engine()
    status, text = await service.ask("half")
    assert (status, "its answer is incomplete" in text) == (502, True)
    assert service.counted("tokens", "kind") == {}


async def test_comments_do_not_keep_a_stream_alive_for_ever(service):
    await service.start(Limits(), silence=2, whole=2)
    await service.streaming_engine(
        0.1, stall=itertools.chain([event("I ")], itertools.repeat(COMMENT))
    )
    async with asyncio.timeout(20):
        _, text = await service.ask("stall", stream=True)
    assert "interrupted" in text


@pytest.mark.long
async def test_another_replica_answers_for_an_engine_that_only_fails(service):
    await service.start(Limits())
    failing = await service.engine()
    status, text = await service.ask("fail")
    assert (status, "EngineCore" in text) == (500, True)
    assert not failing.is_ejected  # the request may be the cause
    await service.engine("two")
    answers = [await service.ask(f"Tokyo {number}") for number in range(30)]
    assert {status for status, _ in answers} == {200}
    assert failing._failures
    assert service.counted("replica_failures", "replica").keys() == {"one"}


def events_of(text):
    lines = [line.removeprefix("data:") for line in text.splitlines() if line.startswith("data:")]
    return [json.loads(line) for line in lines if "[DONE]" not in line]


def content_of(text):
    choices = [choice for each in events_of(text) for choice in each.get("choices", ())]
    return "".join(choice["delta"].get("content", "") for choice in choices)


@pytest.mark.long
async def test_no_endpoint_passes_an_abort_as_a_success(service):
    await service.start(Limits(), wait_s=0)
    replica = await service.engine(sigterm="abort", delay_s=0.02)
    paths = ("chat/completions", "completions", "responses", "messages")

    async def ask(path, stream):
        body = {"model": "chat", "prompt": "slow", "stream": stream}
        body["messages"] = [{"role": "user", "content": "slow"}]
        return await service.http.post(f"{service.url}/v1/{path}", json=body)

    wholes = [asyncio.create_task(ask(path, stream=False)) for path in paths]
    await until(lambda: replica.calls == len(paths), "the engine is asked")
    streams = [await ask(path, stream=True) for path in paths]
    service.processes["one"].terminate()
    for path, response in zip(paths, streams, strict=True):
        *events, last = events_of(await response.text())
        assert "aborted" in last["error"]["message"]
        if path == "responses":
            assert last["sequence_number"] == len(events)
    for response in await asyncio.gather(*wholes):
        assert response.status == 503
        response.release()


@pytest.mark.long
@pytest.mark.parametrize(
    ("beginning", "fields", "template", "is_continued"),
    [
        ("", {}, None, True),
        ("", {"chat_template_kwargs": {"enable_thinking": False}}, None, True),
        ("", {"chat_template_kwargs": {"enable_thinking": False}}, "extra", False),
        ("<think>Hm</think> ", {}, None, True),
        ("<think>Hm</think> ", {}, "extra", False),
    ],
)
async def test_an_aborted_answer_is_continued_only_exactly(
    service, beginning, fields, template, is_continued
):
    await service.start(Limits())
    whole = beginning + "".join(f"{number} " for number in range(3_000))
    record = {"continues": not (beginning or fields)}  # reasoning models fail the test at start
    await service.engine(record=record, count=whole, sigterm="abort", delay_s=0.02)
    async with service.post("count", stream=True, **fields) as response:
        await service.engine("two", record=record, count=whole, template=template)
        service.processes["one"].terminate()
        text = await response.text()
    assert whole.startswith(content_of(text))
    assert (content_of(text) == whole, "interrupted" in text) == (is_continued, not is_continued)


async def test_a_silent_stream_stays_with_an_engine_that_drains_for_a_rollout():
    async def no_engine(_):
        raise web.HTTPServiceUnavailable

    app = web.Application()
    app.router.add_post("/v1/models", no_engine)
    async with Server(app) as server, aiohttp.ClientSession() as http:
        serving = ReplicaRecord("chat", str(server.make_url("")), "s", revision=1)
        replica = KnownReplica("one", serving)
        call = check(CHAT, b'{"model": "chat", "messages": []}')
        attempt = Attempt(http, replica, call, TimeLimits(health_check=0))
        replica.record = replace(serving, revision=0, wanted=2)
        await attempt.check_engine()
        replica.record = serving
        with pytest.raises(ReplicaFailed, match="its engine has stopped"):
            await attempt.check_engine()


async def test_a_bare_error_event_reaches_the_client_as_one_error(service):
    await service.start(Limits())
    await service.engine()
    _, text = await service.ask("break", "messages", stream=True)
    assert text.count("event: error") == 1
    assert "Compute error" in events_of(text)[-1]["error"]["message"]


@pytest.mark.long
async def test_a_request_that_fails_everywhere_takes_no_replica_out_of_rotation(service):
    await service.start(Limits())
    replicas = [await service.engine(name) for name in ("one", "two")]
    for _ in range(4):
        assert (await service.ask("schema", "responses", stream=True))[0] == 502
    assert [replica._failures for replica in replicas] == [0, 0]


@pytest.mark.long
async def test_a_current_replica_answers_for_failing_canaries(service):
    await service.start(Limits())
    await service.engine()
    for name in ("two", "three"):
        await service.engine(name, record={"alias": "canary", "revision": 2}, fails=True)
    service.replicas.update(canary_key("chat"), 1.0)
    assert (await service.ask("Tokyo", stream=True))[0] == 200
    attempts = service.counted("revision_attempts", "outcome")
    assert (attempts["failed"], attempts["answered"]) == (1, 1)


def test_only_the_latest_revisions_have_time_series():
    metrics = GatewayMetrics()
    for revision in range(2, 100):
        metrics.note_attempt("chat", "1", Outcome.ANSWERED, 0.1)
        metrics.note_attempt("chat", str(revision), Outcome.FAILED, None)
    text = metrics.exposition().decode()
    assert set(re.findall(r'revision="(\d+)"', text)) == {"1", *map(str, range(93, 100))}
    assert 'revision_first_text_seconds_count{model="chat",revision="1"} 98.0' in text
    assert 'attempts_total{model="chat",outcome="failed",revision="99"} 1.0' in text


@pytest.mark.parametrize("scheme", ["Bearer ", "bearer ", "BEARER  ", ""])
async def test_the_scheme_of_a_key_may_have_any_case(service, scheme):
    await service.start(Limits())
    assert await service.gateway.identify({"authorization": f"{scheme}a.B"}) == "a.B"


async def test_a_whole_answer_has_a_time_limit(service):
    await service.start(Limits(), whole=0.2)
    await service.streaming_engine(0)
    status, text = await service.ask("hang")
    assert (status, "no text within 0.2 s" in text) == (502, True)


async def test_a_stream_that_breaks_is_counted_as_broken(service):
    await service.start(Limits())
    await service.engine()
    *_, error, done, _ = (await service.ask("break", stream=True))[1].split("\n\n")
    assert json.loads(error.removeprefix("data:"))["error"]["code"] == "interrupted"
    assert done == "data: [DONE]"
    assert service.counted("requests", "status") == {"502": 1}
    assert service.counted("replica_failures", "replica") == {"one": 1}


@pytest.mark.parametrize(
    ("other", "name", "attempts"), [("qwen", "chat", 2), ("gemma", "chat", 1), ("qwen", "gemma", 1)]
)
@pytest.mark.long
async def test_external_engines_continue_only_the_same_model(service, other, name, attempts):
    await service.start(Limits())
    for replica, model in (("one", "qwen"), ("two", other)):
        record = {"continues": True, "engine_model": model, "names": ["qwen", "gemma"]}
        await service.engine(replica, record=record)
    assert "interrupted" in (await service.ask("break", stream=True, model=name))[1]
    assert len(service.counted("replica_failures", "replica")) == attempts


async def test_comments_are_passed_on_and_keep_a_stream_alive(service):
    await service.start(Limits(), silence=2.5)
    await service.streaming_engine(0.1, tool=[event("I "), *[COMMENT] * 30, event("know."), END])
    _, text = await service.ask("tool", stream=True)
    assert text.count("\n:\n") == 30
    assert "know." in text


async def test_a_request_waits_while_other_answers_of_its_engine_flow(service):
    await service.start(Limits(), first_text=2)
    await service.streaming_engine(0.02, slow=itertools.repeat(event("word ")))
    async with service.post("slow", stream=True) as flowing:
        waiting = asyncio.create_task(service.ask("hang", stream=True))
        for _ in range(150):
            await flowing.content.readuntil(b"\n\n")
        assert service.counted("replica_failures", "replica") == {}
    assert "silent for 2 s" in (await waiting)[1]


@pytest.mark.long
async def test_a_client_that_leaves_pays_for_text_alone(service):
    await service.start(Limits())
    await service.engine(delay_s=0.02)
    picture = {"type": "image_url", "image_url": {"url": "data:image/png;base64," + "A" * 500_000}}
    async with service.post([picture, {"type": "text", "text": "slow"}], stream=True):
        pass
    await until(lambda: service.counted("requests", "status") == {"499": 1}, "it is counted")
    assert 0 < service.counted("tokens", "kind")["prompt"] < 50
    assert service.counted("tokens", "kind")["answer"] > 0


@pytest.mark.long
async def test_a_stream_that_nobody_reads_ends(service):
    await service.start(Limits(), silence=2)
    replica = await service.streaming_engine(0, large=[*[event("x" * 100_000)] * 300, END])
    async with service.post("large", stream=True):
        await until(lambda: service.counted("requests", "status") == {"499": 1}, "it ends")
    assert (replica.calls, replica.is_ejected) == (0, False)


@pytest.mark.long
async def test_a_limit_of_tokens_counts_the_answers_under_way(service):
    await service.start(Limits(tokens=250))
    service.records[limits_key("anybody")] = {"requests": 1_000}  # the other limit stays
    await service.engine(delay_s=0.005)
    answers = await asyncio.gather(*(service.ask("slow", max_tokens=90) for _ in range(30)))
    assert sorted(status for status, _ in answers) == [200] * 3 + [429] * 27
    assert (await service.ask("Tokyo"))[0] == 429
    service.records[limits_key("anybody")] = {"requests": 1_000, "tokens": None}
    assert (await service.ask("Tokyo"))[0] == 200


@pytest.mark.long
async def test_one_model_cannot_take_all_places(service, monkeypatch):
    monkeypatch.setattr(gateway_module, "OPEN_MAX", 5)
    await service.start(Limits())
    stuck = await service.engine("stuck", "other")
    await service.engine()
    hanging = [asyncio.create_task(service.ask("hang", model="other")) for _ in range(5)]
    await until(lambda: stuck.calls == 5, "they wait")
    assert (await service.ask("Tokyo", model="other"))[0] == 503
    assert (await service.ask("Tokyo"))[0] == 200
    for task in hanging:
        task.cancel()


async def test_a_gateway_without_keys_answers_only_under_its_own_names(service):
    async def status(path, host):
        async with service.http.get(f"{service.url}{path}", headers={"Host": host}) as answer:
            return answer.status

    await service.start(Limits())
    for path in ("/v1/models", "/metrics", "/"):
        assert await status(path, "localhost:8000") == 200
        assert await status(path, "pages.example") == 403
    assert await status("/health", "pages.example") == 200


async def test_the_error_for_a_dead_replica_is_in_the_words_of_the_gateway(service):
    await service.start(Limits(), wait_s=0)
    service._register("one", "chat", free_ports(1))
    status, text = await service.ask("Tokyo")
    assert status == 503
    assert json.loads(text)["error"]["message"] == (
        "'chat' cannot answer now: its replica failed (it cannot be reached). "
        "Try again, or check `kvstore models replicas`"
    )


@pytest.mark.parametrize(
    ("refusal", "why"),
    [
        (web.HTTPServiceUnavailable, "(its engine is not available)"),
        (web.HTTPBadGateway, "its engine failed"),
    ],
)
async def test_what_a_replica_says_about_its_engine_is_only_logged(service, refusal, why):
    async def refuse(_):
        raise refusal(text="Cannot connect to host 127.0.0.1:1 ssl:default")

    await service.start(Limits(), wait_s=0)
    app = web.Application()
    app.router.add_post("/v1/chat/completions", refuse)
    async with Server(app) as server:
        for name in ("one", "two"):
            service._register(name, "chat", server.port)
        _, text = await service.ask("Tokyo")
    assert why in text
    assert "127.0.0.1" not in text


async def test_a_replica_without_tls_can_be_left_out(service):
    await service.start(Limits(), wait_s=0, require_tls=True)
    await service.engine()
    status, text = await service.ask("Tokyo")
    assert (status, "no replica with TLS serves it" in text) == (503, True)


@pytest.mark.long
async def test_a_session_keeps_its_replica_over_http_and_grpc(service):
    import grpc
    from google.protobuf.struct_pb2 import Struct

    from kvstore.serving.gateway.grpc_api import SERVICE, listening_for_grpc

    await service.start(Limits())
    await service.engine()
    await service.engine("two")
    url, replicas = f"{service.url}/v1/completions", set()
    async with (
        listening_for_grpc(service.gateway, ports.Port("127.0.0.1", 0, None, 1)) as address,
        grpc.aio.insecure_channel(address) as channel,
    ):
        complete = channel.unary_unary(f"/{SERVICE}/Complete", Struct.SerializeToString)
        for number in range(10):
            body, message = {"model": "chat", "prompt": f"{number}"}, Struct()
            message.update(body)
            await (call := complete(message, metadata=[("x-session-id", "ada")]))
            replicas.add((await call.initial_metadata())["x-replica"])
            async with service.http.post(url, json=body, headers={"X-Session-Id": "ada"}) as answer:
                replicas.add(answer.headers["X-Replica"])
    assert len(replicas) == 1


@pytest.mark.long
async def test_a_compressed_body_is_unpacked_or_refused(service):
    await service.start(Limits())
    await service.engine()
    good = gzip.compress(b'{"model": "chat", "prompt": "Tokyo"}')
    large = gzip.compress(bytes(ports.BODY_BYTES_MAX + 1), 1)
    for body, status in ((good, 200), (b"this is no gzip", 400), (large, 413)):
        url, headers = f"{service.url}/v1/completions", {"Content-Encoding": "gzip"}
        async with service.http.post(url, data=body, headers=headers) as response:
            assert response.status == status


async def test_nothing_is_waited_for_without_a_key(service, monkeypatch):
    monkeypatch.setattr(ports, "FIRST_REQUEST_S", 1)
    await service.start(Limits())
    service.callers.is_open = False
    head = b"POST /v1/messages HTTP/1.1\r\nHost: localhost\r\n"
    async with asyncio.timeout(WAIT_S):
        async with service.connection(head + b"Content-Length: 1000\r\n\r\n") as reader:
            answer = await reader.readuntil(b"\r\n\r\n")
        assert b" 401 " in answer
        assert b"Connection: close" in answer
        async with service.connection(head) as reader:
            with suppress(ConnectionResetError):
                assert await reader.read() == b""
    with pytest.raises(Problem, match="not valid"):
        await service.gateway.identify({"x-api-key": "none"})
