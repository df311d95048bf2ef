"""OpenTelemetry spans of both clients, with the real SDK. No exporter uses the network."""

import asyncio
import inspect
import os
import subprocess
import sys
from pathlib import Path

import pytest

import kvstore
from tests.support.blocking import Blocking


class Traces:
    def __init__(self):
        from opentelemetry.sdk.trace import TracerProvider
        from opentelemetry.sdk.trace.export import SimpleSpanProcessor
        from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

        from kvstore.tracing import RingkvInstrumentor

        exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(exporter))
        self.spans = exporter.get_finished_spans
        self.instrumentor = RingkvInstrumentor()

    def start(self, **options):
        self.instrumentor.instrument(tracer_provider=self.provider, **options)

    def attribute(self, name):
        return [span.attributes.get(name) for span in self.spans()]


@pytest.fixture
def traces():
    traces = Traces()
    yield traces
    traces.instrumentor.uninstrument()


@pytest.fixture(params=["blocking", "asyncio"])
def db(request, tmp_path):
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        if request.param == "blocking":
            client = kvstore.open(tmp_path)
        else:
            client = Blocking(kvstore.open_async(tmp_path), runner)
        yield client
        client.close()


def test_each_call_has_one_span_without_keys_or_values(db, traces):
    traces.start()
    db.put("secret", "secret")
    assert db.get("secret", type=str) == "secret"
    assert db.get_many(iter(["secret"])) == {"secret": "secret"}
    assert list(db.scan("secret")) == [("secret", "secret")]
    with pytest.raises(kvstore.VersionConflict):
        db.put("secret", 1, if_absent=True)
    with pytest.raises(kvstore.WrongType):
        db.get("secret", type=int)

    assert traces.attribute("db.operation.name") == ["put", "get", "get_many", "scan", "put", "get"]
    assert traces.attribute("error.type") == [None] * 5 + ["WrongType"]
    for span in traces.spans():
        assert span.kind.name == "CLIENT"
        assert span.status.is_ok == ("error.type" not in span.attributes)
        assert "secret" not in span.to_json()


def test_keys_are_recorded_on_request(db, traces):
    traces.start(capture_keys=True)
    db.put(value="secret", key="a")
    db.get(b"\xff")
    db.count("a:")
    assert traces.attribute("ringkv.key") == ["a", r"\xff", None]
    assert traces.attribute("ringkv.prefix") == [None, None, "a:"]


def test_a_span_has_the_address_without_the_token(connect, traces):
    traces.start()
    with connect("kv://secret@127.0.0.1:1") as db, pytest.raises(kvstore.BadRequest):
        db.get(None)  # refused before the client connects
    (span,) = traces.spans()
    assert (span.attributes["server.address"], span.attributes["server.port"]) == ("127.0.0.1", 1)
    assert "secret" not in span.to_json()


async def test_concurrent_transactions_have_their_own_attempts(tmp_path, traces):
    traces.start()
    has_read, has_written = asyncio.Event(), asyncio.Event()

    async def slow(tx):
        tx.put("n", await tx.get("n", 0) + 1)
        has_read.set()
        await has_written.wait()

    async def quick(tx):
        tx.put("n", 10)

    async with kvstore.open_async(tmp_path, timeout=100) as db:
        waiting = asyncio.create_task(db.transact(slow))
        await has_read.wait()
        await db.transact(function=quick)
        has_written.set()
        await waiting
    assert traces.attribute("ringkv.transaction.attempts") == [1, 2]
    assert [span.parent for span in traces.spans()] == [None, None]


async def test_a_scan_may_be_closed_by_another_task(tmp_path, traces, caplog):
    async with kvstore.open_async(tmp_path) as db:
        await db.put_many({"a": b"1", "b": b"2"})
        traces.start()
        with traces.provider.get_tracer("test").start_as_current_span("request") as request:
            pairs = db.scan()
            await anext(pairs)
            async with db.open("a") as file:
                assert await file.read() == b"1"
        await asyncio.ensure_future(pairs.aclose())
    parents = {span.name: span.parent for span in traces.spans() if span.status.is_ok}
    assert parents == {"request": None, "open": request.context, "scan": request.context}
    assert "Failed to detach" not in caplog.text


def test_suppressed_calls_have_no_span(tmp_path, traces):
    from opentelemetry.instrumentation.utils import suppress_instrumentation

    traces.start()
    with kvstore.open(tmp_path) as db, suppress_instrumentation():
        db.get("a")
    assert not traces.spans()


@pytest.mark.parametrize("cls", [kvstore.Client, kvstore.AsyncClient])
def test_methods_keep_their_signatures_and_are_restored(cls, traces):
    before = {name: method for name, method in vars(cls).items() if not name.startswith("_")}
    traces.start()
    for name, method in before.items():
        now = getattr(cls, name)
        assert (now is method) == (name in ("close", "mapping", "watch")), name
        assert inspect.signature(now) == inspect.signature(method)
        assert inspect.iscoroutinefunction(now) == inspect.iscoroutinefunction(method)
    traces.instrumentor.uninstrument()
    assert before.items() <= vars(cls).items()


@pytest.mark.long
def test_opentelemetry_is_imported_only_by_its_launcher(tmp_path):
    program = (
        "import sys, kvstore\n"
        "with kvstore.open(sys.argv[1]) as db:\n"
        "    db.transact(lambda tx: tx.put('a', 1))\n"
        "    db.get('a')\n"
        "print('opentelemetry' in sys.modules)"
    )
    environment = {name: v for name, v in os.environ.items() if not name.startswith("OTEL_")} | {
        "OTEL_TRACES_EXPORTER": "console",
        "OTEL_METRICS_EXPORTER": "none",
        "OTEL_LOGS_EXPORTER": "none",
        "OTEL_PYTHON_RINGKV_CAPTURE_KEYS": "true",
    }
    command = [sys.executable, "-c", program, tmp_path]
    assert subprocess.check_output(command, env=environment, text=True) == "False\n"
    launcher = Path(sys.executable).with_name("opentelemetry-instrument")
    spans = subprocess.check_output([launcher, *command], env=environment, text=True)
    assert spans.count('"db.system.name": "ringkv"') == 2
    assert '"ringkv.transaction.attempts": 1' in spans
    assert '"ringkv.key": "a"' in spans


def test_batches_have_their_size(db, traces):
    traces.start()
    db.put_many(items={"a": 1, "b": 2})
    db.batch({"{t}a": 1}, deletes=["{t}b", "{t}c"], if_absent=["{t}d"])
    db.get_many([])
    db.get_many(["a"])
    assert db.get_many(iter("ab")) == {"a": 1, "b": 2}
    db.delete_many({"a", "b"})
    assert traces.attribute("db.operation.batch.size") == [2, 3, 0, None, None, 2]


async def test_a_cancelled_call_has_a_failed_span(tmp_path, traces):
    async with kvstore.open_async(tmp_path) as db:
        traces.start()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await db.transact(lambda tx: asyncio.Event().wait())
    (span,) = traces.spans()
    assert span.attributes["error.type"] == "CancelledError"
    assert not span.status.is_ok


def test_a_scan_that_is_abandoned_as_the_event_loop_ends_has_not_failed(tmp_path, traces):
    async def main():
        async with kvstore.open_async(tmp_path) as db:
            await db.put_many({"a": 1, "b": 2})
            traces.start()
            pairs = db.scan("")
            await anext(pairs)

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(main())
    assert traces.attribute("error.type") == [None]
