"""An engine: a small HTTP server with OpenAI's interface, which answers from a model's files.

::

    python toy_engine.py FOLDER PORT [LOG]

A model is the file ``facts.json``: texts, each with what is known about it. The answer is about the
first text that the prompt contains. ``delay_s`` in that file is the pause before each word, and
with ``broken`` the engine does not start. LOG says that a client left before the end.
"""

import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

FOLDER, PORT, *LOG = sys.argv[1:]
FACTS = json.loads(Path(FOLDER, "facts.json").read_text())
DELAY_S = FACTS.pop("delay_s", 0)


class Handler(BaseHTTPRequestHandler):
    """Answers prompts. HTTP/1.0 ends an answer with the connection."""

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_chat = self.path == "/v1/chat/completions"
        prompt = body["messages"][-1]["content"] if is_chat else body["prompt"]
        if prompt == "die":
            os._exit(1)
        found = next((text for name, text in FACTS.items() if name in prompt), "I do not know.")
        words = [f"{word} " for word in found.split()][: body.get("max_tokens")]
        usage = {"prompt_tokens": len(prompt.split()), "completion_tokens": len(words)}
        usage["total_tokens"] = sum(usage.values())
        about = {"id": "1", "created": 0, "model": body["model"]}
        about["object"] = "chat.completion" if is_chat else "text_completion"
        self.send_response(200)
        if body.get("stream"):
            self.stream(about, words, usage, is_chat)
            return
        time.sleep(DELAY_S * len(words))
        text = "".join(words)
        said = {"message": {"role": "assistant", "content": text}} if is_chat else {"text": text}
        choices = [{"index": 0, "finish_reason": "stop", **said}]
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({**about, "choices": choices, "usage": usage}).encode())

    def stream(self, about, words, usage, is_chat):
        self.send_header("Content-Type", "text/event-stream")
        self.end_headers()

        def send(choices, **more):
            event = json.dumps({**about, "choices": choices, **more})
            self.wfile.write(f"data: {event}\n\n".encode())

        def piece(text, **more):
            return [
                {
                    "index": 0,
                    **({"delta": {"content": text}} if is_chat else {"text": text}),
                    **more,
                }
            ]

        try:
            send(piece(""))
            for word in words:
                time.sleep(DELAY_S)
                send(piece(word))
            send(piece("", finish_reason="stop"))
            send([], usage=usage)
            self.wfile.write(b"data: [DONE]\n\n")
        except ConnectionError:  # the client has left
            Path(*LOG).write_text("a client has left")

    def log_message(self, *_):
        pass


if FACTS.pop("broken", False):
    sys.exit("this model is broken")
ThreadingHTTPServer(("127.0.0.1", int(PORT)), Handler).serve_forever()
