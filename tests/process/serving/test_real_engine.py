"""llama.cpp with real models, asked by unchanged client libraries: ``make check PARTS=engine``.

That command installs the libraries and converts the models. Other runs do not have them, so they
are imported where they are used.
"""

import asyncio
import json
import math
import os
import re
import shutil
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvstore
from kvstore.serving.rollout import replicas_of
from tests.support.chat_page import ChatPage
from tests.support.cluster_processes import command
from tests.support.model_services import services
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.engine,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("default"),  # those of the libraries are not ours
]

TIMEOUT_S = 300
LLAMA = ("llama-server", "-m", "{model}/model.gguf", "--host", "127.0.0.1", "--port", "{port}")
SMALL = ("--threads", "1", "--ctx-size", "512", "--parallel", "1")

QUESTION = "What is the capital of France?"
MESSAGES = [{"role": "user", "content": QUESTION}]
ANSWER = "The capital of France is Paris"
TOKENS = 6


@pytest.fixture(scope="module")
def files():
    """The folder with the models. No library reports to its maker."""
    assert shutil.which(LLAMA[0]), "install llama.cpp, such as from conda-forge"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("OPENAI_AGENTS_DISABLE_TRACING", "1")
        for name in ("LANGSMITH", "LANGCHAIN"):
            patch.setenv(f"{name}_TRACING", "false")
            patch.setenv(f"{name}_TRACING_V2", "false")
        patch.setenv("OTEL_SDK_DISABLED", "true")
        patch.delenv("SSL_CERT_FILE")  # the libraries refuse an empty one
        patch.delenv("PYTHONPATH")  # replicas and gateways run with the locked packages
        yield Path(os.environ["GGUF_MODELS"])


class Service:
    """Two replicas of the model "chat", and a gateway."""

    def __init__(self, files, db, services):
        self.weights, self.db, self.services = files / "chat/model.gguf", db, services
        self.run("publish", "chat", self.weights, "--promote")
        self.url = services.gateway("--wait", f"{TIMEOUT_S}s").url
        self.replicas = [self.replica("chat") for _ in range(2)]

    def replica(self, model, *options):
        engine, grace = (*LLAMA, *SMALL, *options), f"--grace={TIMEOUT_S}s"
        return self.services.replica(model, grace, engine=engine, timeout_s=TIMEOUT_S)

    def run(self, *arguments, status=0):
        done = command("models", *map(str, arguments), url=self.services.url)
        assert done.returncode == status, done.stderr
        return done

    def publish(self, folder, expected):
        """Publish the weights with a check; return the number of the revision."""
        checks = folder / "checks.jsonl"
        checks.write_text(
            json.dumps({"messages": MESSAGES, "max_tokens": TOKENS, "answer": expected})
        )
        return int(self.run("publish", "chat", self.weights, checks).stdout)

    def wait_until_both_serve(self, revision):
        def served():
            return [record.revision for record in replicas_of(self.db, "chat").values()]

        wait_for(lambda: served() == [revision] * 2, f"both serve {revision}", TIMEOUT_S)

    def openai(self):
        import openai

        return openai.OpenAI(base_url=f"{self.url}/v1", api_key="none", max_retries=0)

    def ask(self):
        """Ask the question; return the revision that has answered."""
        with self.openai() as client:
            raw = client.chat.completions.with_raw_response.create(
                model="chat", messages=MESSAGES, temperature=0, max_tokens=TOKENS
            )
        assert raw.parse().choices[0].message.content == ANSWER
        return int(raw.headers["X-Revision"])

    def failed_attempts(self):
        with urllib.request.urlopen(f"{self.url}/metrics") as page:
            text = page.read().decode()
        counts = re.findall(r"^kvstore_models_replica_failures_total\S* (\S+)", text, re.MULTILINE)
        return sum(map(float, counts))


@pytest.fixture(scope="module")
def service(files, cluster, tmp_path_factory):
    folder = tmp_path_factory.mktemp("service")
    with kvstore.connect(cluster.url) as db, services(cluster.url, folder) as found:
        yield Service(files, db, found)


def by_openai(url):
    import openai

    with openai.OpenAI(base_url=f"{url}/v1", api_key="none", max_retries=0) as client:
        asked = {"model": "chat", "temperature": 0}
        whole = client.chat.completions.create(messages=MESSAGES, max_tokens=TOKENS, **asked)
        yield whole.choices[0].message.content
        events = client.responses.create(
            input=QUESTION, max_output_tokens=TOKENS, stream=True, **asked
        )
        yield "".join(each.delta for each in events if each.type == "response.output_text.delta")


def by_anthropic(url):
    import anthropic

    with anthropic.Anthropic(base_url=url, api_key="none", max_retries=0) as client:
        asked = {"model": "chat", "messages": MESSAGES}
        counted = client.messages.count_tokens(**asked).input_tokens
        asked |= {"max_tokens": TOKENS, "extra_body": {"temperature": 0}}
        whole = client.messages.create(**asked)
        assert whole.usage.input_tokens + whole.usage.cache_read_input_tokens == counted
        yield whole.content[0].text
        with client.messages.stream(**asked) as stream:
            yield stream.get_final_text()


def by_agents_sdk(url):
    import agents
    import openai

    settings = agents.ModelSettings(temperature=0, max_tokens=TOKENS)
    agent = agents.Agent(name="guide", model="chat", model_settings=settings)

    async def run():
        async with openai.AsyncOpenAI(
            base_url=f"{url}/v1", api_key="none", max_retries=0
        ) as client:
            config = agents.RunConfig(
                model_provider=agents.OpenAIProvider(openai_client=client), tracing_disabled=True
            )
            whole = await agents.Runner.run(agent, QUESTION, run_config=config)
            streamed = agents.Runner.run_streamed(agent, QUESTION, run_config=config)
            async for _ in streamed.stream_events():
                pass
            return whole.final_output, streamed.final_output

    yield from asyncio.run(run())


def by_langchain(url):
    from langchain_openai import ChatOpenAI

    model = ChatOpenAI(
        model="chat",
        base_url=f"{url}/v1",
        api_key="none",
        temperature=0,
        max_tokens=TOKENS,
        max_retries=0,
    )
    yield model.invoke(QUESTION).content
    yield "".join(chunk.content for chunk in model.stream(QUESTION))


LIBRARIES = [by_openai, by_anthropic, by_agents_sdk, by_langchain]


@pytest.mark.parametrize("library", LIBRARIES)
def test_a_library_gets_its_answer_whole_and_streamed(service, library):
    assert list(library(service.url)) == [ANSWER] * 2


def test_the_chat_page_at_and_beyond_the_end_of_the_context(service, browser, expect):
    service.run("publish", "short", service.weights, "--promote")
    replica = service.replica("short", "--ctx-size", "256", "--temp", "0")
    with browser.new_page() as page:
        chat = ChatPage(page, service.url, "short", timeout_s=TIMEOUT_S)
        chat.ask("word " * 300)
        expect(chat.last).to_contain_text("exceeds the available context size")
        chat.ask(QUESTION)
        expect(chat.last).to_contain_text(ANSWER)
        expect(chat.last).not_to_contain_text("token limit")

        page.get_by_role("button", name="New chat").click()
        chat.ask("I like trains. " * 52 + "Write a long story about Tokyo.")
        expect(chat.last).to_contain_text("token limit")
        chat.ask(QUESTION)
        expect(chat.last).to_contain_text("start a new chat")
    replica.end()
    wait_for(lambda: not replicas_of(service.db, "short"), "the model is no longer listed")


def test_an_embedding_model_is_served(service, files):
    service.run("publish", "embed", files / "embed", "--promote")
    replica = service.replica("embed", "--embeddings")
    texts = ["A cat sleeps on the sofa.", "The kitten naps on a couch.", "Interest rates rose."]
    with service.openai() as client:
        answer = client.embeddings.create(model="embed", input=texts)
        assert [model.id for model in client.models.list()] == ["chat", "embed"]
    replica.end()
    cat, kitten, rates = (each.embedding for each in answer.data)
    assert (answer.model, len(cat)) == ("embed", 384)
    assert math.dist(cat, kitten) < 1 < 1.3 < math.dist(cat, rates)


def test_no_library_notices_a_promotion_a_refusal_and_a_rollback(service, tmp_path):
    def under_load(*arguments, status=0):
        """Run a command, and let the libraries ask in turn until it has ended."""
        with ThreadPoolExecutor(1) as pool:
            done = pool.submit(service.run, *arguments, "--wait", status=status)
            while True:
                for library in LIBRARIES:
                    assert list(library(service.url)) == [ANSWER] * 2
                if done.done():
                    return done.result()

    good, bad = (service.publish(tmp_path, expected) for expected in ("Paris", "Lyon"))
    under_load("promote", "chat", good)
    assert service.ask() == good

    assert "without 'Lyon'" in under_load("promote", "chat", bad, status=2).stderr
    service.wait_until_both_serve(good)
    assert service.ask() == good
    assert "without 'Lyon'" in service.run("replicas").stdout

    assert under_load("rollback", "chat").stdout == f"{good}\n"
    assert under_load("rollback", "chat").stdout == "1\n"
    assert service.ask() == 1


@pytest.mark.parametrize("victim", ["engine", "engine with SIGTERM", "replica"])
def test_an_answer_that_is_continued_after_a_kill_equals_an_undisturbed_one(service, victim):
    def answer(kill_after=None):
        with service.openai() as client:
            raw = client.chat.completions.with_raw_response.create(
                model="chat",
                messages=[{"role": "user", "content": "Tell me about Tokyo."}],
                temperature=0,
                max_tokens=32,
                stream=True,
                stream_options={"include_usage": True},
            )
            url = replicas_of(service.db, "chat")[raw.headers["X-Replica"]].url
            (replica,) = (each for each in service.replicas if each.url == url)
            chunks = []
            for chunk in raw.parse():
                chunks.append(chunk)
                if len(chunks) == kill_after:
                    process = replica if victim == "replica" else replica.engine()
                    (process.terminate if "SIGTERM" in victim else process.kill)()
        assert len({(chunk.id, chunk.model) for chunk in chunks}) == 1
        text = "".join(choice.delta.content or "" for each in chunks for choice in each.choices)
        return text, chunks[-1].usage.prompt_tokens, chunks[-1].usage.completion_tokens

    service.wait_until_both_serve(service.ask())
    undisturbed, failed = answer(), service.failed_attempts()
    assert undisturbed[0].startswith("Tokyo")
    assert answer(kill_after=4) == undisturbed
    assert service.failed_attempts() > failed  # the kill came before the end
    for library in LIBRARIES:
        assert list(library(service.url)) == [ANSWER] * 2
