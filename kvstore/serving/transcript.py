"""Reads an engine's answer while its bytes pass to the client.

A gateway needs four things of an answer: its first token, its end, its usage, and its errors. All
else stays as the engine wrote it, also comments and what is no valid JSON. Only the name of the
model and the id of a response are replaced.

A stream consists of server-sent events. It is passed on in whole events, so that an error, or the
rest of the answer from another replica, can follow at any time.
"""

from __future__ import annotations

import json
import re
from functools import lru_cache
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from kvstore.serving.calls import BYTES_PER_TOKEN, RESPONSES, decode_fields, raw, response_id

if TYPE_CHECKING:
    from collections.abc import Callable

    from kvstore.serving.calls import Call

DONE: Final = b"data: [DONE]\n\n"

_LAST_EVENTS: Final = ("response.completed", "response.incomplete", "message_stop")

_TEXT: Final = re.compile(rb'"(?:content|text|arguments|reasoning)"\s*:\s*"((?:[^"\\]++|\\.)*+)')

_NO_EMPTY_LINE: Final = re.compile(rb"}\n(?=data: ?(?:{|\[DONE))")
"""Between two events of an engine that ends each one with a single newline."""


class _Usage(msgspec.Struct):
    """The names of all endpoints."""

    prompt_tokens: float | None = None
    completion_tokens: float | None = None
    total_tokens: float | None = None
    input_tokens: float | None = None
    output_tokens: float | None = None
    cache_read_input_tokens: float | None = None
    cache_creation_input_tokens: float | None = None


class _Choice(msgspec.Struct):
    delta: dict[str, Any] | None = None
    text: Any = None
    finish_reason: Any = None


class _Part(msgspec.Struct):
    """What a gateway reads of an event, or of a whole answer."""

    type: Any = None
    id: Any = None
    created: Any = None
    model: Any = None
    choices: list[_Choice] | None = None
    usage: _Usage | None = None
    error: Any = None
    response: _Part | None = None
    message: _Part | str | None = None


_decode_part: Final = msgspec.json.Decoder(_Part).decode


class ErrorEvent(NamedTuple):
    """An error inside a stream, with the status that it would have had outside."""

    status: int
    data: bytes
    event: bytes


class Transcript:
    """What one replica has answered to a call so far.

    Args:
        call: The request.
        replica: The name of the replica.
        edit: Changes or drops the data of each event, for an answer that continues another one.

    Attributes:
        has_text: Whether the first token has arrived.
        progress: Grows with each event that has text.
        is_finished: Whether the last token has arrived.
        is_done: Whether the last event has arrived.
        error: What has ended the stream, if it is an error. It is not passed on.
        texts: The pieces of a chat's answer; None if it has more than plain text.
        identity: The fields that all events of a chat's answer share.
    """

    def __init__(
        self, call: Call, replica: str, edit: Callable[[bytes], bytes] | None = None
    ) -> None:
        self.has_text = self.is_finished = self.is_done = False
        self.progress = 0
        self.error: ErrorEvent | None = None
        self.texts: list[str] | None = []
        self.identity: dict[str, Any] = {}
        self._call = call
        self._replica = replica
        self._edit = edit
        self._model_field = b'"model":' + msgspec.json.encode(call.name)
        self._rest = b""
        self._prompt_tokens: int | None = None
        self._answer_tokens: int | None = None
        self._estimate = 0

    @property
    def has_usage(self) -> bool:
        """Whether the engine has reported its tokens."""
        return self._prompt_tokens is not None

    def tokens(self) -> tuple[int, int]:
        """Return the tokens of prompt and answer: as the engine reports them, else an estimate."""
        if self._call.endpoint.is_free:
            return 0, 0
        prompt, answer = self._prompt_tokens, self._answer_tokens
        if answer is None or not self.is_finished:
            answer = max(answer or 0, self._estimate)
        return self._call.prompt_tokens() if prompt is None else prompt, answer

    def read_whole(self, body: bytes) -> bytes:
        """Read an answer that is not streamed, and return it for the client if it is complete."""
        if (part := _part_of(body)) is None and _is_cut_off(body):
            return b""
        self.has_text = self.is_finished = self.is_done = True
        part = part or _Part()
        if part.usage is not None:
            self._note_usage(part.usage)
        elif self._call.endpoint.generates:
            self._estimate = sum(map(len, _TEXT.findall(body))) // BYTES_PER_TOKEN
        body = self._with_ids(body, part)
        if part.model in (None, self._call.name):
            return body
        try:  # the arguments of a tool may have a "model", too
            return msgspec.json.encode(decode_fields(body) | {"model": raw(self._call.name)})
        except ValueError:
            return self._with_name(body, part)

    def read(self, piece: bytes) -> bytes:
        """Read a piece of a stream, and return the events that it completes, for the client."""
        text = self._rest + piece
        if b"\r" in text:
            text = text.replace(b"\r\n", b"\n")
        if b"}\ndata:" in text:
            text = _NO_EMPTY_LINE.sub(b"}\n\n", text)
        *events, self._rest = text.split(b"\n\n")
        passed = b""
        for event in events:
            if self.error is None and (event := self._read_event(event)):
                passed += event + b"\n\n"
        return passed

    def read_end(self) -> bytes:
        """Read the end of a stream, whose last event may lack its empty line.

        Its text does not join `texts`: if the stream broke, the client does not get it.
        """
        data, texts, self.texts = data_of(self._rest), self.texts, None
        passed = self.read(b"\n\n") if data.strip() == b"[DONE]" or _part_of(data) else b""
        self.texts = texts
        lacks_done = self._call.endpoint.has_chunks and not self.is_done
        return passed + DONE if lacks_done else passed

    def _read_event(self, event: bytes) -> bytes:
        data = data_of(event)
        if self._edit is not None and data.lstrip().startswith(b"{"):
            if not (data := self._edit(data)):
                return b""
            event = b"data: " + data
        if (part := _part_of(data)) is None:
            if data.strip() == b"[DONE]":
                self.is_done = True
            elif data:
                self.has_text, self.texts = True, None
                self.progress += 1
            return event if data or self.has_text else b""
        if part.choices and not part.error:
            self._note_choices(part, part.choices)
        else:
            inner = part.response or part.message
            kind, part = part.type, inner if isinstance(inner, _Part) else part
            if part.error or kind in ("error", "response.failed"):
                self.error = ErrorEvent(_status_of(part.error), data.strip(), event + b"\n\n")
                return b""
            self._note_kind(str(kind))
            event = self._with_ids(event, part)
        if part.usage is not None:
            self._note_usage(part.usage)
            if not part.choices and not self._call.wants_usage:
                return b""
        return self._with_name(event, part)

    def _note_choices(self, part: _Part, choices: list[_Choice]) -> None:
        if not self.identity:
            self.identity = {"id": part.id, "created": part.created}
        for choice in choices:
            for field, value in (choice.delta or {"text": choice.text}).items():
                if value and field != "role":
                    self.has_text = True
                    self._estimate += 1
                    self.progress += 1
                    if self.texts is not None and field == "content" and type(value) is str:
                        self.texts.append(value)
                    else:
                        self.texts = None
            if choice.finish_reason:
                self.has_text = self.is_finished = True

    def _note_kind(self, kind: str) -> None:
        if kind in _LAST_EVENTS:
            self.has_text = self.is_finished = self.is_done = True
        elif kind.endswith("delta"):
            self.has_text = True
            self._estimate += 1
            self.progress += 1

    def _note_usage(self, usage: _Usage) -> None:
        answer = usage.output_tokens if usage.completion_tokens is None else usage.completion_tokens
        prompt = usage.input_tokens if usage.prompt_tokens is None else usage.prompt_tokens
        if prompt is not None:
            prompt += usage.cache_read_input_tokens or 0
            prompt += usage.cache_creation_input_tokens or 0
        elif usage.total_tokens is not None:
            prompt = usage.total_tokens - (answer or 0)
        if prompt is not None and 0 <= prompt < 2**53:
            self._prompt_tokens = max(int(prompt), self._prompt_tokens or 0)
        if answer is not None and 0 <= answer < 2**53:
            self._answer_tokens = int(answer)

    def _with_name(self, text: bytes, part: _Part) -> bytes:
        """Call the model as the client does."""
        if type(part.model) is str:
            for spelling in _spellings("model", part.model):
                if spelling in text:
                    return text.replace(spelling, self._model_field)
        elif part.choices and part.model is None:
            return text.replace(b"{", b"{%b," % self._model_field, 1)
        return text

    def _with_ids(self, text: bytes, part: _Part) -> bytes:
        """Add the replica to the ids of responses."""
        if self._call.endpoint is RESPONSES:
            previous = "previous_response_id"
            for field, value in (("id", part.id), (previous, self._call.get(previous))):
                if isinstance(value, str) and value:
                    ours = f'"{field}":{json.dumps(response_id(value, self._replica))}'.encode()
                    for spelling in _spellings(field, value):
                        text = text.replace(spelling, ours)
        return text


def data_of(event: bytes) -> bytes:
    r"""Return the data of a server-sent event; nothing for a comment.

    >>> data_of(b'event: ping\ndata:{}'), data_of(b": still here")
    (b'{}', b'')
    """
    if event[:5] == b"data:" and b"\n" not in event:
        return event[5:]
    return b"\n".join(line[5:] for line in event.split(b"\n") if line.startswith(b"data:"))


def _part_of(data: bytes) -> _Part | None:
    """Decode what a gateway needs; None if the data has another form."""
    try:
        return _decode_part(data)
    except (ValueError, RecursionError):
        if not data.lstrip().startswith(b"{"):
            return None
    try:  # Python's engines write NaN and -Infinity, and others cut characters in two
        return msgspec.convert(json.loads(data.decode(errors="replace")), _Part)
    except (ValueError, RecursionError):
        return None


def _is_cut_off(body: bytes) -> bool:
    """Whether a body is empty, or only begins as JSON."""
    try:
        json.loads(body.decode(errors="replace"))
    except (ValueError, RecursionError):
        return body.lstrip()[:1] in (b"", b"{", b"[")
    return False


def _status_of(error: object) -> int:
    """Return the HTTP status of an error event. vLLM and llama.cpp give it as the code."""
    about = error if isinstance(error, dict) else {}
    code = about.get("code")
    if isinstance(code, int) and 400 <= code < 600:
        return code
    is_bad = about.get("type") in ("invalid_request_error", "BadRequestError")
    return HTTPStatus.BAD_REQUEST if is_bad else HTTPStatus.INTERNAL_SERVER_ERROR


@lru_cache(maxsize=256)
def _spellings(field: str, value: str) -> tuple[bytes, ...]:
    """Return the ways in which engines write a field. Inside a string, its quotes are escaped."""
    values = {json.dumps(value), json.dumps(value, ensure_ascii=False)}
    texts = (f'"{field}":{gap}{each}' for gap in ("", " ") for each in values)
    return tuple(text.encode(errors="replace") for text in texts)
