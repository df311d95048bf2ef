"""`serve --engine-url`: an engine that somebody else starts, and its own names."""

import json
import re
import socket
import subprocess
import urllib.error
import urllib.request
from contextlib import ExitStack, contextmanager, suppress

import pytest

from kvstore.serving.rollout import replicas_of
from tests.support.cluster_processes import command_here
from tests.support.local_clusters import free_ports
from tests.support.model_services import ENGINE, services
from tests.support.waiting import WAIT_S, wait_for


@contextmanager
def engine(folder, port, **facts):
    (folder / "facts.json").write_text(json.dumps({"names": ["qwen3:8b"], **facts}))
    with subprocess.Popen([*ENGINE[:2], folder, str(port)]) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.long
def test_it_serves_whenever_its_engine_runs(url, db, tmp_path):
    def answers_as(name):
        body = json.dumps({"model": name, "prompt": "Hi"}).encode()
        with suppress(OSError):
            try:
                with urllib.request.urlopen(f"{gateway.url}/v1/completions", body) as answer:
                    return json.load(answer)["model"] == name
            except urllib.error.HTTPError as error:
                error.close()
        return False

    def is_away():
        return [
            not record.revision and "is not ready" in record.reason
            for record in replicas_of(db, "qwen").values()
        ] == [True]

    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with services(url, tmp_path) as run:
        run.external("qwen", f"http://127.0.0.1:{port}/v1", "--extra-model", "qwen3:8b")
        gateway = run.gateway("--wait", "1s")
        for _ in range(2):
            wait_for(is_away, "it says that its engine is away")
            with engine(tmp_path, port):
                wait_for(lambda: answers_as("qwen") and answers_as("qwen3:8b"), "it answers")
                with urllib.request.urlopen(f"{gateway.url}/v1/models") as listed:
                    assert {"qwen", "qwen3:8b"} <= {row["id"] for row in json.load(listed)["data"]}
            assert not answers_as("qwen")


@pytest.mark.long
def test_a_stream_that_a_stopped_engine_keeps_open_is_continued(url, db, tmp_path):
    words = [f"{number} " for number in range(300)]
    facts = {"count": "".join(words), "delay_s": 0.02, "sigterm": "linger"}
    with services(url, tmp_path) as run, ExitStack() as stack:
        engines = {}
        for name in ("one", "two"):
            port = free_ports(1)
            (tmp_path / name).mkdir()
            process = stack.enter_context(engine(tmp_path / name, port, **facts))
            engines[run.external("lingering", f"http://127.0.0.1:{port}").url] = process

        def can_continue():
            return [record.continues for record in replicas_of(db, "lingering").values()]

        wait_for(lambda: can_continue() == [True, True], "both engines serve")
        gateway = run.gateway("--health-check", "1s", "--silence", "1h", "--whole-answer", "1h")
        body = {"model": "lingering", "messages": [{"role": "user", "content": "count"}]}
        data = json.dumps({**body, "stream": True}).encode()
        address = f"{gateway.url}/v1/chat/completions"
        with urllib.request.urlopen(address, data, timeout=WAIT_S) as answer:
            engines[replicas_of(db, "lingering")[answer.headers["X-Replica"]].url].terminate()
            text = answer.read().decode()
    assert re.findall(r'"content": ?"(\d+ )"', text) == words


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("chat", "either the command"),
        ("chat --engine-url http://127.0.0.1:1 -- engine", "either the command"),
        ("chat --engine-url 127.0.0.1:1", "http://HOST:PORT"),
        ("chat --engine-url http://127.0.0.1:1 --engine-key @missing", "No such file"),
        ("qwen3:8b --engine-url http://127.0.0.1:1", "no name of a model"),
    ],
)
def test_what_cannot_work_is_refused(url, words, problem):
    done = command_here("models", "serve", *words.split(), url=url)
    assert done.returncode == 2
    assert problem in done.stderr
