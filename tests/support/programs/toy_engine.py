"""An engine: a small HTTP server that answers from a model's files, and behaves as vLLM does.

::

    python toy_engine.py FOLDER PORT [LOG]

A model is the file ``facts.json``: names, each with what is known about it. The answer is about the
first name that the prompt contains. LOG says that a client left before the end. These entries of
the file are settings:

``delay_s``     the pause before each word
``context``     the words that a chat and its answer may have together. As in llama.cpp, a longer
                chat gets 400, and an answer that reaches the limit ends with "length"
``broken``      the engine does not start
``host``        the address to listen on; only in a network namespace of the test
``names``       it answers only to these names, as with ``--served-model-name``
``embeds``      it is an embedding model: it has /v1/embeddings and /v1/rerank, and no chat
``continues``   false: it refuses ``continue_final_message`` with 422, as transformers does
``data``        how the lines of a stream begin; some engines write no space after ``data:``
``fails``       every prompt but the replica's probe gets 500
``sigterm``     "abort": as vLLM does, it ends its open answers with status 200.
                "linger": as llama.cpp does, it closes its port and leaves its open answers hanging
``template``    "extra": the chat template adds a ``<think>`` block to a continued message.
                "missing": chats get 400, and completions work

These prompts are faults:

``die``         the process ends
``fail``        the computing process dies: this request and all later ones get 500
``hang``        the request gets no answer
``wrong``       the request is refused with 400; in a stream, by an event after status 200
``forbidden``   the request is refused with 403, as by a content filter
``half``        the connection ends in the middle of an answer that is not streamed
``break``       a stream ends with an error event of code 500 after its first word. On /v1/messages
                that is a bare object, as from llama.cpp
``schema``      a stream of /v1/responses ends without a word, as for a bad schema in vLLM
"""

import json
import os
import signal
import sys
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FOLDER, PORT, *LOG = sys.argv[1:]
FACTS = json.loads(Path(FOLDER, "facts.json").read_text())
DELAY_S = FACTS.pop("delay_s", 0)
CONTEXT = FACTS.pop("context", sys.maxsize)
NAMES = FACTS.pop("names", None)
EMBEDS = FACTS.pop("embeds", False)
CONTINUES = FACTS.pop("continues", True)
DATA = FACTS.pop("data", "data: ")
FAILS = FACTS.pop("fails", False)
SIGTERM = FACTS.pop("sigterm", None)
TEMPLATE = FACTS.pop("template", None)
TEMPLATE_TOKENS = 4 if TEMPLATE == "extra" else 0
HAS_FAILED = threading.Event()
IS_STOPPING = threading.Event()
RESPONSES = set()
"""The ids that ``previous_response_id`` can name."""


def text_of(content):
    """Return the text of a prompt, or of the last one of its messages."""
    if isinstance(content, list):
        return text_of(content[-1])
    if isinstance(content, dict):
        return text_of(content.get("content") or content.get("text", ""))
    return str(content)


def error(status, message):
    return {"error": {"message": message, "type": "Error", "param": None, "code": status}}


class Handler(BaseHTTPRequestHandler):
    """Answers prompts. HTTP/1.0 ends an answer with the connection."""

    def do_GET(self):
        if self.path == "/v1/models":
            self.whole({"object": "list", "data": [{"id": name} for name in NAMES or [FOLDER]]})
        else:
            self.whole({}, 404 if self.path != "/health" else 503 if HAS_FAILED.is_set() else 200)

    def do_POST(self):
        self.body = body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        answer = (EMBEDDING if EMBEDS else GENERATING).get(self.path)
        messages, said = body.get("messages"), ""
        if body.get("continue_final_message") and body.get("add_generation_prompt") is False:
            messages, said = messages[:-1], messages[-1]["content"]
        self.prompt = text_of(messages or body.get("prompt") or body.get("input") or "")
        self.act_on(self.prompt)
        found = next((t for name, t in FACTS.items() if name in self.prompt), "I do not know.")
        most = body.get("max_tokens") or body.get("max_output_tokens")
        self.words = [f"{word} " for word in found.split()][len(said.split()) :][:most]
        room = CONTEXT - sum(len(text_of(message).split()) for message in messages or ())
        self.finish_reason = "length" if len(self.words) > room else "stop"
        self.words = self.words[:room]
        self.prompt_tokens = len(self.prompt.split()) + len(said.split())
        if said:
            self.prompt_tokens += TEMPLATE_TOKENS
        self.is_aborted = False
        self.events_sent = 0
        if answer is None:
            self.whole({"detail": "Not Found"}, 404)
        elif messages and TEMPLATE == "missing":
            self.whole(error(400, "you must provide a chat template"), 400)
        elif NAMES and body["model"] not in NAMES:
            self.refuse(404, f"The model `{body['model']}` does not exist.")
        elif room <= 0:
            self.refuse(400, "request exceeds the available context size, try increasing it")
        elif HAS_FAILED.is_set():
            self.refuse(500, "EngineCore encountered an issue.")
        elif FAILS and self.prompt != "Hello":
            self.refuse(500, "CUDA out of memory")
        elif "continue_final_message" in body and not CONTINUES:
            self.refuse(422, "Unexpected fields in the request")
        elif self.prompt == "wrong":
            self.refuse(400, "this schema is not supported", in_stream=body.get("stream"))
        elif self.prompt == "forbidden":
            self.refuse(403, "the filter refuses this")
        elif self.prompt == "half":
            self.head("application/json")
            self.wfile.write(b'{"choices": [{"index": 0}')
        else:
            self.send(answer)

    def send(self, answer):
        try:
            answer(self)
        except ConnectionError:  # the client has left
            if LOG:
                Path(*LOG).write_text("a client has left")

    def act_on(self, prompt):
        if prompt == "die":
            os._exit(1)
        if prompt == "fail":
            HAS_FAILED.set()
        if prompt == "hang":
            threading.Event().wait()

    def complete(self):
        is_chat = self.path == "/v1/chat/completions"
        usage = {"prompt_tokens": self.prompt_tokens, "completion_tokens": len(self.words)}
        usage["total_tokens"] = sum(usage.values())
        about = {"id": uuid.uuid4().hex, "created": 0, "model": self.body["model"]}
        about["object"] = "chat.completion" if is_chat else "text_completion"
        if not self.body.get("stream"):
            text = "".join(self.slowly())
            message = {"role": "assistant", "content": text}
            said = {"message": message} if is_chat else {"text": text}
            reason = self.ending(self.finish_reason, "abort")
            choices = [{"index": 0, "finish_reason": reason, **said}]
            return self.whole({**about, "choices": choices, "usage": usage})

        def piece(text, finish_reason=None, **delta):
            said = {"delta": {**delta, "content": text}} if is_chat else {"text": text}
            self.event({**about, "choices": [{"index": 0, **said, "finish_reason": finish_reason}]})

        self.head("text/event-stream")
        piece("", role="assistant")
        for word in self.slowly():
            piece(word)
            if self.prompt == "break":
                self.event(error(500, "EngineCore encountered an issue."))
                break
        else:
            piece("", self.ending(self.finish_reason, "abort"))
            if (self.body.get("stream_options") or {}).get("include_usage"):
                self.event({**about, "choices": [], "usage": usage})
        self.wfile.write(b"data: [DONE]\n\n")
        return None

    def respond(self):
        if (previous := self.body.get("previous_response_id")) and previous not in RESPONSES:
            return self.refuse(404, f"Response with id '{previous}' not found.")
        about = {"id": f"resp_{uuid.uuid4().hex}", "object": "response"}
        about |= {"model": self.body["model"], "output": []}
        RESPONSES.add(about["id"])
        words = []
        if self.body.get("stream"):
            self.head("text/event-stream")
            self.named("response.created", response=about)
            if self.prompt == "schema":
                return None
        for word in self.slowly():
            words.append(word)
            if self.body.get("stream"):
                self.named("response.output_text.delta", delta=word)
        content = [{"type": "output_text", "text": "".join(words), "annotations": []}]
        whole = {**about, "output": [{"type": "message", "role": "assistant", "content": content}]}
        whole["usage"] = {"input_tokens": self.prompt_tokens, "output_tokens": len(words)}
        whole["status"] = self.ending("completed", "cancelled")
        if not self.body.get("stream"):
            return self.whole(whole)
        return self.named("response.completed", response=whole)

    def message(self):
        about = {"id": "chatcmpl-1", "type": "message", "role": "assistant"}
        about["model"] = self.body["model"]
        usage = {"input_tokens": self.prompt_tokens, "output_tokens": len(self.words)}
        if not self.body.get("stream"):
            content = [{"type": "text", "text": "".join(self.slowly())}]
            reason = self.ending({"stop_reason": "end_turn"}, {})  # vLLM leaves out null here
            return self.whole({**about, "content": content, "usage": usage, **reason})
        self.head("text/event-stream")
        first = {**about, "content": [], "usage": {**usage, "output_tokens": 0}}
        self.named("message_start", message=first)
        self.named("content_block_start", index=0, content_block={"type": "text", "text": ""})
        for word in self.slowly():
            self.named("content_block_delta", index=0, delta={"type": "text_delta", "text": word})
            if self.prompt == "break":
                return self.event(error(500, "Compute error.")["error"], "event: error\n")
        self.named("content_block_stop", index=0)
        used = {"output_tokens": len(self.words)}
        self.named(
            "message_delta", delta={"stop_reason": self.ending("end_turn", None)}, usage=used
        )
        return self.named("message_stop")

    def count_tokens(self):
        self.whole({"input_tokens": self.prompt_tokens})

    def embed(self):
        data = [{"object": "embedding", "index": 0, "embedding": [len(self.prompt), 0.5]}]
        usage = {"prompt_tokens": self.prompt_tokens, "total_tokens": self.prompt_tokens}
        self.whole({"object": "list", "model": self.body["model"], "data": data, "usage": usage})

    def rerank(self):
        documents = self.body["documents"]
        scores = [float(self.body["query"] in text) for text in documents]
        results = [{"index": n, "relevance_score": score} for n, score in enumerate(scores)]
        usage = {"total_tokens": len(" ".join(documents).split())}
        self.whole({"model": self.body["model"], "results": results, "usage": usage})

    def slowly(self):
        for word in self.words:
            if IS_STOPPING.wait(DELAY_S):
                if SIGTERM == "linger":
                    threading.Event().wait()
                self.is_aborted = True
                return
            yield word

    def ending(self, usual, aborted):
        return aborted if self.is_aborted else usual

    def refuse(self, status, message, in_stream=False):
        if not in_stream:
            return self.whole(error(status, message), status)
        self.head("text/event-stream")
        self.event(error(status, message))
        self.wfile.write(b"data: [DONE]\n\n")
        return None

    def head(self, kind, status=200):
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("X-Revision", "1")  # for tests in which it stands in for a replica
        self.end_headers()

    def whole(self, document, status=200):
        self.head("application/json", status)
        self.wfile.write(json.dumps(document).encode())

    def event(self, document, before=""):
        self.wfile.write(f"{before}{DATA}{json.dumps(document)}\n\n".encode())

    def named(self, kind, **fields):
        if kind.startswith("response."):
            fields["sequence_number"] = self.events_sent
        self.events_sent += 1
        self.event({"type": kind, **fields}, f"event: {kind}\n")

    def log_message(self, *_):
        pass


GENERATING = {
    "/v1/chat/completions": Handler.complete,
    "/v1/completions": Handler.complete,
    "/v1/responses": Handler.respond,
    "/v1/messages": Handler.message,
    "/v1/messages/count_tokens": Handler.count_tokens,
}
EMBEDDING = {"/v1/embeddings": Handler.embed, "/v1/rerank": Handler.rerank}

if FACTS.pop("broken", False):
    sys.exit("this model is broken")
ThreadingHTTPServer.request_queue_size = 128
server = ThreadingHTTPServer((FACTS.pop("host", "127.0.0.1"), int(PORT)), Handler)
if SIGTERM:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
try:
    server.serve_forever()
except KeyboardInterrupt:
    if not SIGTERM:
        raise
    server.socket.close()
    IS_STOPPING.set()
    time.sleep(3_600)
