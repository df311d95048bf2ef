"""Which replica and which revision a gateway chooses, and which names it knows."""

import json
import random
from collections import Counter, deque

import msgspec
import pytest

from kvstore.models.aio.trials import canary_key
from kvstore.serving.gateway.conversations import Conversation, conversation_of
from kvstore.serving.gateway.replicas import Replicas
from kvstore.serving.records import EXTERNAL, ReplicaRecord, replica_key

RULES = {"role": "system", "content": "Be kind. " * 2_300}


def announce(replicas, name, model="chat", revision=1, **fields):
    record = ReplicaRecord(model, f"http://{name}", "secret", revision, **fields)
    replicas.update(replica_key(model, name), msgspec.to_builtins(record))


def four(*, canary=0.0):
    replicas = Replicas()
    for name in "abcd":
        announce(replicas, name)
    announce(replicas, "e", revision=2, alias="canary")
    replicas.update(canary_key("chat"), canary)
    return replicas


def conversation(headers=None, **body):
    fields = {name: msgspec.Raw(json.dumps(value)) for name, value in body.items()}
    return conversation_of(fields, headers or {})


def choose(replicas, **request):
    return replicas.choose("chat", conversation(**request))


def user(text):
    return {"role": "user", "content": text}


def assistant(text):
    return {"role": "assistant", "content": text}


def document(number):
    return f"Report {number}. " + "All is well. " * 2_000


def turns(number, turn, *beginning):
    said = [each for at in range(turn) for each in (user(f"{number}.{at}"), assistant("Yes."))]
    return [*beginning, *said, user(f"{number}.{turn}")]


TRAFFIC = {
    "chats": lambda n, turn: {"messages": turns(n, turn)},
    "chats with one long system prompt": lambda n, turn: {"messages": turns(n, turn, RULES)},
    "agents that begin alike": lambda n, turn: {
        "messages": turns(n, turn, user("Begin."), assistant("Ready."))
    },
    "responses": lambda n, turn: {"instructions": RULES["content"], "input": turns(n, turn)},
    "a document and a question": lambda n, turn: {
        "messages": [RULES, user(f"{document(n)} Question {turn}?")]
    },
    "a document as the system prompt": lambda n, turn: {
        "system": document(n),
        "messages": [user(f"Question {turn}?")],
    },
    "a document as a prompt": lambda n, turn: {"prompt": f"{document(n)} Question {turn}?"},
    "a named user": lambda n, turn: {"messages": [user(f"{turn}")], "user": f"{n}"},
    "a session": lambda n, turn: {"input": f"{turn}", "headers": {"x-session-id": f"{n}"}},
}


@pytest.mark.parametrize("kind", TRAFFIC)
def test_24_users_return_to_their_replicas_and_use_all_four(kind):
    replicas, last, returned = four(), {}, []
    for turn in range(12):
        for number in random.Random(turn).sample(range(24), 24):
            if number in last:
                last[number].calls -= 1
            chosen = choose(replicas, **TRAFFIC[kind](number, turn))
            chosen.calls += 1
            if number in last:
                returned.append(chosen is last[number])
            last[number] = chosen
    assert sum(returned) >= 0.95 * len(returned)
    assert len(set(last.values())) == 4


def test_single_questions_with_one_system_prompt_do_not_crowd_one_replica():
    replicas, open_calls, counts = four(), deque(), Counter()
    for number in range(200):
        open_calls.append(chosen := choose(replicas, messages=[RULES, user(f"{number}")]))
        chosen.calls += 1
        counts[chosen.name] += 1
        if len(open_calls) > 12:
            open_calls.popleft().calls -= 1
    assert max(counts.values()) < 100


@pytest.mark.parametrize(
    "body",
    [
        lambda n: {"messages": [*turns("example", 3, RULES), assistant("No."), user(f"{n}")]},
        lambda n: {"messages": [user("Work."), assistant(""), {"role": "tool", "content": f"{n}"}]},
        lambda n: {"messages": [user(f"{document(0)} {n}")]},
        lambda n: {"prompt": "Lovely: yes\n" * 200 + f"Review {n}:"},
    ],
    ids=["examples", "tools", "template", "prompt"],
)
def test_the_canary_gets_its_share_of_prompts_that_begin_alike(body):
    replicas = four(canary=0.3)
    assert 60 < sum(choose(replicas, **body(n)).name == "e" for n in range(300)) < 120


def test_a_conversation_keeps_its_revision_at_all_gateways():
    gateways = [four(canary=0.5), four(canary=0.5)]
    for number in range(30):
        chosen = [choose(gateways[at % 2], messages=turns(number, at, RULES)) for at in range(8)]
        assert len({replica.record.revision for replica in chosen}) == 1


@pytest.mark.parametrize("odd", [None, 1, "", [], [1], [[]], {}, [{"role": []}], "\ud800", 1e308])
@pytest.mark.parametrize("field", ["messages", "input", "prompt", "user", "metadata", "system"])
def test_any_request_has_a_conversation(field, odd):
    assert conversation(**{"messages": [], field: odd}) is not None
    assert conversation(**{field: odd}) is not None


def test_a_name_of_an_engine_leads_to_the_replicas_that_have_it():
    replicas = four()
    announce(replicas, "c", names=("qwen3:8b", "poet", "twice"))
    announce(replicas, "x", model="poet", names=("twice",))
    assert replicas.names("chat") == ["qwen3:8b"]
    assert list(map(replicas.model_of, ["qwen3:8b", "poet", "twice"])) == ["chat", "poet", "twice"]
    chosen = {replicas.choose("chat", Conversation(f"{n}"), name="qwen3:8b") for n in range(20)}
    assert [replica.name for replica in chosen] == ["c"]
    announce(replicas, "c")
    assert replicas.model_of("qwen3:8b") == "qwen3:8b"


@pytest.mark.parametrize(
    ("url", "is_used"),
    [("http://10.0.0.1:1", False), ("https://10.0.0.1:1", True), ("http://[::1]:1", True)],
)
def test_a_gateway_with_tls_sends_plain_prompts_only_over_loopback(url, is_used, caplog):
    replicas = Replicas(require_remote_tls=True)
    with caplog.at_level("WARNING", "kvstore"):
        for revision in (1, 2):
            record = ReplicaRecord("chat", url, "secret", revision)
            replicas.update(replica_key("chat", "a"), msgspec.to_builtins(record))
    assert (choose(replicas, prompt="Hi") is not None) == is_used
    assert caplog.text.count("a replica without TLS") == (0 if is_used else 1)


def test_models_leave_the_list_unless_a_replica_may_return():
    replicas = Replicas()
    announce(replicas, "a", model="deleted")
    announce(replicas, "a", model="deleted", revision=0, wanted=0)
    announce(replicas, "a", model="starting", revision=0, wanted=1)
    announce(replicas, "a", model="ended")
    announce(replicas, "a", model="external", revision=EXTERNAL, wanted=EXTERNAL)
    for model in ("ended", "external"):
        replicas.update(replica_key(model, "a"), None)
    assert replicas.models() == ["external", "starting"]
    assert replicas.choose("starting", Conversation("key")) is None
