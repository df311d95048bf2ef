"""`kvstore models serve` and `gateway` with their usual clients, unchanged."""

import io
import json
import re
import subprocess
import urllib.request
from contextlib import redirect_stdout
from urllib.error import HTTPError

import pytest

import kvstore
from kvstore.models import Registry
from kvstore.serving.records import limits_key
from tests.support.cluster_processes import command_here
from tests.support.doc_blocks import BLOCK
from tests.support.model_services import publish, services
from tests.support.paths import ROOT
from tests.support.waiting import wait_for


@pytest.fixture(scope="module")
def gateway(url, tmp_path_factory):
    with kvstore.connect(url) as db:
        publish(Registry(db), "chat", Tokyo="It is in Japan.")
        publish(Registry(db), "team/poet", Tokyo="The old pond.")
    with services(url, tmp_path_factory.mktemp("services")) as found:
        found.replica("chat")
        found.replica("team/poet")
        yield found.gateway("--grpc-port", "0", "--cors-origin", "https://app.example.com")


@pytest.fixture
def client(gateway, openai):
    with openai.OpenAI(base_url=f"{gateway.url}/v1", api_key="none", max_retries=0) as found:
        yield found


QUESTION = [{"role": "user", "content": "Where is Tokyo?"}]


def test_a_chat_whole_and_streamed(client):
    whole = client.chat.completions.create(model="chat", messages=QUESTION)
    assert whole.choices[0].message.content == "It is in Japan. "
    assert whole.model == "chat"
    events = client.chat.completions.create(model="chat", messages=QUESTION, stream=True)
    assert [event.choices[0].delta.content for event in events if event.choices][1:-1] == [
        *("It ", "is ", "in ", "Japan. ")
    ]


@pytest.mark.filterwarnings("ignore:deprecated:DeprecationWarning")  # programs still use it
def test_a_text_whole_and_streamed(client):
    whole = client.completions.create(model="chat", prompt="Tokyo")
    assert whole.choices[0].text == "It is in Japan. "
    events = client.completions.create(model="chat", prompt="Tokyo", stream=True)
    assert "".join(event.choices[0].text for event in events) == "It is in Japan. "


def test_one_gateway_has_several_models(client):
    assert {"chat", "team/poet"} <= {model.id for model in client.models.list()}
    assert client.models.retrieve("team/poet").id == "team/poet"
    answer = client.chat.completions.create(model="team/poet", messages=QUESTION)
    assert answer.choices[0].message.content == "The old pond. "


def test_an_unknown_model_is_not_found(client, openai):
    with pytest.raises(openai.NotFoundError, match="'atlantis' does not exist") as found:
        client.chat.completions.create(model="atlantis", messages=QUESTION)
    assert found.value.code == "model_not_found"


def test_the_program_of_the_manual(gateway, monkeypatch):
    monkeypatch.delenv("SSL_CERT_FILE")
    page = (ROOT / "docs/use/serving.md").read_text()
    sources = [block["source"] for block in BLOCK.finditer(page)]
    (source,) = (source for source in sources if "from openai" in source)
    with redirect_stdout(io.StringIO()) as printed:
        exec(source.replace("http://127.0.0.1:8000", gateway.url), session := {})
    session["client"].close()
    assert printed.getvalue() == "It is in Japan. \n"


def test_curl(gateway):
    body = json.dumps({"model": "chat", "messages": QUESTION})
    command = ["curl", "-sS", f"{gateway.url}/v1/chat/completions", "-d", body]
    answer = json.loads(subprocess.run(command, capture_output=True, check=True).stdout)
    assert answer["choices"][0]["message"]["content"] == "It is in Japan. "


def grpc_call(gateway, method, kind, **request):
    """Call a method of the gRPC port as a client without generated code does."""
    import grpc
    from google.protobuf.json_format import MessageToDict
    from google.protobuf.struct_pb2 import Struct

    address = re.search('"grpc": "([^"]*)"', gateway.log.read_text())[1]
    message = Struct()
    message.update(request)
    with grpc.insecure_channel(address) as channel:
        call = getattr(channel, kind)(
            f"/ringkv.models.v1.Models/{method}", Struct.SerializeToString, Struct.FromString
        )
        answer = call(message)
        return list(map(MessageToDict, [answer] if isinstance(answer, Struct) else answer))


def test_grpc_whole_and_streamed(gateway):
    question = {"model": "chat", "messages": QUESTION, "max_tokens": 3}
    (whole,) = grpc_call(gateway, "Chat", "unary_unary", **question)
    assert whole["choices"][0]["message"]["content"] == "It is in "
    events = grpc_call(gateway, "ChatStream", "unary_stream", **question)
    assert [event["choices"][0]["delta"].get("content") for event in events] == [
        *("", "It ", "is ", "in ", "")
    ]
    (whole,) = grpc_call(gateway, "Complete", "unary_unary", model="chat", prompt="Tokyo")
    assert whole["choices"][0]["text"] == "It is in Japan. "


def test_grpc_says_what_is_wrong(gateway):
    import grpc

    with pytest.raises(grpc.RpcError) as found:
        grpc_call(gateway, "Chat", "unary_unary", model="atlantis", messages=QUESTION)
    assert found.value.code() is grpc.StatusCode.NOT_FOUND
    with pytest.raises(grpc.RpcError) as found:
        grpc_call(gateway, "ChatStream", "unary_stream", model="chat")
    assert found.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert "no 'messages'" in found.value.details()
    for method, kind in (("Complete", "unary_unary"), ("CompleteStream", "unary_stream")):
        with pytest.raises(grpc.RpcError) as found:
            grpc_call(gateway, method, kind, model="chat", prompt="wrong")
        assert found.value.code() is grpc.StatusCode.INVALID_ARGUMENT
        assert "this schema is not supported" in found.value.details()
    with pytest.raises(grpc.RpcError) as found:
        grpc_call(gateway, "CompleteStream", "unary_stream", model="chat", prompt="break")
    assert found.value.code() is grpc.StatusCode.UNAVAILABLE


def test_a_port_that_is_taken_is_refused(url, gateway):
    grpc_port = re.search('"grpc": "[^"]*:([0-9]+)"', gateway.log.read_text())[1]
    for ports in (
        ("--port", gateway.url.rpartition(":")[2]),
        ("--port", "0", "--grpc-port", grpc_port),
    ):
        done = command_here("models", "gateway", *ports, url=url)
        assert "cannot listen on" in done.stderr


@pytest.mark.long
def test_responses_whole_streamed_and_after_a_previous_one(client, openai):
    first = client.responses.create(model="chat", input="Tokyo")
    assert (first.output_text, first.model) == ("It is in Japan. ", "chat")
    *events, last = client.responses.create(
        model="chat", input="Tokyo", previous_response_id=first.id, stream=True
    )
    assert "".join(event.delta for event in events[1:]) == "It is in Japan. "
    assert (last.response.model, last.response.id) == ("chat", events[0].response.id)
    client.responses.create(model="chat", input="Tokyo", previous_response_id=last.response.id)
    for unknown in ("resp_1", "resp_1-at-00", "resp_1-at-x"):
        with pytest.raises(openai.BadRequestError, match="send the whole conversation"):
            client.responses.create(model="chat", input="Tokyo", previous_response_id=unknown)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("{", "this is no JSON"),
        pytest.param('{"x": ' + "[" * 2_000_000, "nested too deeply", id="deep"),
        ('{"model": "chat", "messages": ["\udcff"]}', "this is no JSON"),
        ("[]", "send a JSON object"),
        ("{}", "say which model"),
        ('{"model": "chat"}', "no 'messages'"),
        ('{"model": "chat", "messages": [1], "stream": true, "stream_options": 1}', "an object"),
    ],
)
def test_a_request_that_makes_no_sense_is_refused(gateway, body, problem):
    data = body.encode(errors="surrogateescape")
    request = urllib.request.Request(f"{gateway.url}/v1/chat/completions", data)
    with pytest.raises(HTTPError) as found:
        urllib.request.urlopen(request)
    assert found.value.code == 400
    with found.value:
        error = json.load(found.value)["error"]
    assert problem in error["message"]
    assert error["type"] == "invalid_request_error"


@pytest.mark.long
def test_limits_and_use(url, db, client, openai):
    """Without tokens in the store, all callers are one."""

    def limit(*options):
        done = command_here("models", "limit", "anybody", *options, url=url)
        assert done.returncode == 0, done.stderr

    def ask():
        client.chat.completions.create(model="chat", messages=QUESTION)

    def is_refused():
        try:
            ask()
        except openai.RateLimitError as error:
            return error
        return None

    limit("--requests", "2")
    error = wait_for(is_refused, "the gateway hears of the limit")
    assert error.code == "rate_limit_exceeded"
    assert "2 requests a minute" in str(error)
    assert 0 < int(error.response.headers["Retry-After"]) <= 120
    limit("--tokens", "20")
    assert db.get(limits_key("anybody")) == {"requests": 2, "tokens": 20}
    limit("--unlimited", "requests")
    wait_for(lambda: "20 tokens" in str(is_refused()), "the tokens are used")
    limit()
    wait_for(lambda: not is_refused(), "there are no limits any more")

    def use():
        shown = command_here("models", "usage", "-o", "json", url=url).stdout
        return next((row for row in json.loads(shown) if row["model"] == "chat"), None)

    wait_for(use, "the gateway has stored some usage")
    before = use()
    list(client.chat.completions.create(model="chat", messages=QUESTION, stream=True))
    wait_for(lambda: use()["requests"] > before["requests"], "it is counted")
    wait_for(lambda: use()["answer_tokens"] >= before["answer_tokens"] + 4, "its tokens, too")
    wait_for(lambda: use()["first_text"], "its first text, too")
    assert re.fullmatch(r"\d+\.\d\d s", use()["first_text"])


def test_metrics(gateway, client):
    list(client.chat.completions.create(model="chat", messages=QUESTION, stream=True))
    with urllib.request.urlopen(f"{gateway.url}/metrics") as answer:
        text = answer.read().decode()
    assert 'kvstore_models_requests_total{key="anybody",model="chat",status="200"}' in text
    assert 'kvstore_models_first_text_seconds_bucket{le="1.0",model="chat"}' in text


@pytest.mark.long
def test_pages_of_other_sites_may_not_ask(gateway):
    def status(**headers):
        request = urllib.request.Request(f"{gateway.url}/v1/models")
        for name, value in headers.items():
            request.add_header(name, value)
        try:
            with urllib.request.urlopen(request) as answer:
                return answer.status, answer.headers["Access-Control-Allow-Origin"]
        except HTTPError as error:
            error.close()
            return error.code, None

    assert status() == (200, None)
    assert status(Origin="https://evil.example") == (403, None)
    assert status(Origin="http://evil.example", Host="evil.example") == (403, None)
    assert status(Origin=gateway.url) == (200, None)
    admitted = "https://app.example.com"
    assert status(Origin=admitted) == (200, admitted)


@pytest.mark.long
def test_a_chat_in_the_browser(gateway, browser, expect):
    with browser.new_page() as page:
        page.set_default_timeout(60_000)
        errors = []
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.goto(gateway.url)
        expect(page.get_by_label("Model")).to_have_value("chat")
        message = page.get_by_label("Message")
        message.fill("Where is <b>Tokyo</b>?")
        message.press("Enter")
        expect(page.locator("article.user")).to_have_text("Where is <b>Tokyo</b>?")
        expect(page.locator("article.assistant")).to_contain_text("It is in Japan.")
        expect(page.locator("article.assistant")).to_contain_text("revision 1")
        page.get_by_role("button", name="New chat").click()
        expect(page.locator("article")).to_have_count(0)
        assert not errors
