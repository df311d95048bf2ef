"""Targets for the parsers of the model gateway: callers' requests, and engines' answers."""

import json
from contextlib import suppress

import msgspec

from kvstore.serving import calls
from kvstore.serving.gateway.continuation import continuation_of
from kvstore.serving.gateway.conversations import Conversations, conversation_of
from kvstore.serving.problems import Problem
from kvstore.serving.transcript import DONE, Transcript

MESSAGES = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Where?"}]
REQUESTS = {
    calls.CHAT: {"messages": MESSAGES, "max_tokens": 9, "n": 1, "stream_options": {}},
    calls.COMPLETIONS: {"prompt": "line\n" * 250, "user": None},
    calls.RESPONSES: {"input": "Where?", "previous_response_id": calls.response_id("r0", "one")},
    calls.MESSAGES: {"messages": MESSAGES, "system": "s", "metadata": {"user_id": "ada"}},
}
USAGE = {"prompt_tokens": 5, "completion_tokens": 2}
RESPONSE = {"id": "r1", "model": "/m", "status": "completed", "usage": {"input_tokens": 5}}
EVENTS = {
    calls.CHAT: [
        {"id": "c", "model": "/m", "choices": [{"delta": {"role": "assistant", "content": "In"}}]},
        {"id": "c", "choices": [{"delta": {"content": " Japan"}, "finish_reason": "stop"}]},
        {"choices": [], "usage": USAGE},
    ],
    calls.COMPLETIONS: [{"choices": [{"text": "In"}]}, {"error": {"code": 400, "type": "bad"}}],
    calls.RESPONSES: [
        {"type": "response.output_text.delta", "delta": "In", "sequence_number": 1},
        {"type": "response.completed", "response": RESPONSE},
    ],
    calls.MESSAGES: [
        {"type": "message_start", "message": {"type": "message", **RESPONSE}},
        {"type": "content_block_delta", "delta": {"text": "In"}},
        {"type": "message_delta", "delta": {"stop_reason": "end_turn"}, "usage": USAGE},
        {"type": "message_stop"},
    ],
}


def model_requests(mutator):
    """Request bodies: an accepted one can be routed, counted, forwarded and continued."""
    endpoint = mutator.pick(list(REQUESTS))
    with suppress(Problem):
        call = calls.check(endpoint, mutator.json(request_to(endpoint)))
        assert call.expected_tokens() >= call.prompt_tokens() >= 0
        Conversations().keys(conversation_of(call.fields, {}), lambda _: 0)
        assert calls.decode_fields(msgspec.json.encode(call.fields)) == call.fields
        if rest := interrupted(call):
            assert rest.call.get("messages")[:-1] == call.get("messages")
        return True


def model_answers(mutator):
    """Whole, streamed and continued answers. No answer may raise an error."""
    rng = mutator.rng
    endpoint = mutator.pick(list(REQUESTS))
    call = calls.check(endpoint, json.dumps(request_to(endpoint)).encode())
    rest = interrupted(call) if rng.random() < 0.5 else None
    transcript = Transcript(call, "one", rest and rest.edit)
    documents = [mutator.json(event) for event in EVENTS[endpoint]]
    if rng.random() < 0.3:
        transcript.read_whole(mutator.pick(documents))
    else:
        name = rng.choice((b"", b"", b": comment\r\n", b"event: error\n"))
        stream = name + b"".join(b"data: %b\n\n" % document for document in documents) + DONE
        stream = mutator.raw(stream) if rng.random() < 0.3 else stream
        cut = rng.randrange(len(stream) + 1)
        for piece in (stream[:cut], stream[cut:]):
            assert transcript.read(piece)[-2:] in (b"", b"\n\n"), "only whole events are forwarded"
            continuation_of(call, transcript, "1")
        transcript.read_end()
    assert min(transcript.tokens()) >= 0
    return transcript.has_usage


def grpc_answers(mutator):
    """An engine's JSON, converted for a gRPC caller."""
    from kvstore.serving.gateway.grpc_api import _message

    with suppress(Problem):
        return _message(mutator.json(mutator.pick(EVENTS[calls.CHAT]))) is not None


def request_to(endpoint):
    return {"model": "chat", "stream": True, **REQUESTS[endpoint]}


def interrupted(call):
    """Return the continuation of an answer that ends after its first token, if there is one."""
    transcript = Transcript(call, "one")
    transcript.read(b"data: %b\n\n" % json.dumps(EVENTS[calls.CHAT][0]).encode())
    return continuation_of(call, transcript, "1")
