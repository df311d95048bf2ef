"""Parses an engine's answer while its bytes are forwarded to the client.

A gateway needs four things from an answer: its first token, its end, its usage, and its errors.
Everything else is forwarded unchanged, including comments and invalid JSON. Only the model name and
the id of a response are replaced.

A stream consists of server-sent events. It is forwarded in whole events, so that an error, or the
rest of the answer from another replica, can follow at any time. `Phase` says how far it has come::

    WAITING ──token──> STREAMING ──finish_reason──> FINISHED ──last event──> DONE
       └──[DONE]──> EMPTY

Engines may skip phases. An error event stops the parsing in any phase, and so does an *abort*: when
vLLM shuts down, it ends its open requests like complete answers, with status 200. Only one field
differs (`_is_aborted`).
"""

import json
import re
from collections.abc import Callable
from enum import Enum, auto
from functools import lru_cache
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import UNSET

from kvstore.serving.calls import BYTES_PER_TOKEN, RESPONSES, Call, decode_fields, raw, response_id

DONE: Final = b"data: [DONE]\n\n"

_LAST_EVENTS: Final = ("response.completed", "response.incomplete", "message_stop")

_ERROR_EVENT_NAMES: Final = (b"event: error\n", b"event:error\n")

_TEXT: Final = re.compile(rb'"(?:content|text|arguments|reasoning)"\s*:\s*"((?:[^"\\]++|\\.)*+)')

_NO_EMPTY_LINE: Final = re.compile(rb"}\n(?=data: ?(?:{|\[DONE))")
"""Matches between two events of an engine that separates them by a single newline."""


class Phase(Enum):
    """How much of a model replica's answer the gateway has received."""

    WAITING = auto()
    """No token yet."""
    STREAMING = auto()
    FINISHED = auto()
    """The last token has arrived. The usage and the last event may follow."""
    DONE = auto()
    """The last event has arrived."""
    EMPTY = auto()
    """The stream ended without any answer."""


_NEXT_PHASES: Final = {
    Phase.WAITING: {Phase.STREAMING, Phase.FINISHED, Phase.DONE, Phase.EMPTY},
    Phase.STREAMING: {Phase.FINISHED, Phase.DONE},
    Phase.FINISHED: {Phase.DONE},
    Phase.DONE: set(),
    Phase.EMPTY: set(),
}

# These are compared for every chunk, and a global is faster to look up than a member of an enum.
_WAITING: Final = Phase.WAITING
_WITHOUT_TEXT: Final = (Phase.WAITING, Phase.EMPTY)
_ENDED: Final = (Phase.DONE, Phase.EMPTY)


class _Usage(msgspec.Struct):
    """The token counts in an inference engine's response; each API uses different field names."""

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
    """The fields that the gateway needs from an inference engine's event or non-streamed answer."""

    type: Any = None
    id: Any = None
    created: Any = None
    model: Any = None
    choices: list[_Choice] | None = None
    usage: _Usage | None = None
    error: Any = None
    response: _Part | None = None
    message: _Part | str | None = None
    code: Any = None
    status: Any = None
    delta: Any = None
    stop_reason: Any = UNSET
    sequence_number: Any = None


_decode_part: Final = msgspec.json.Decoder(_Part).decode


class ErrorEvent(NamedTuple):
    """An error inside a stream.

    Attributes:
        status: The HTTP status that the error would have had outside a stream.
        data: The error as a response body.
        event: The error as a server-sent event.
    """

    status: int
    data: bytes
    event: bytes


_ABORT: Final = ErrorEvent(HTTPStatus.BAD_GATEWAY, b"the engine aborted the request", b"")


class Transcript:
    """An incremental parser of one model replica's answer, which tracks text, usage and errors.

    Args:
        call: The request.
        replica: The name of the replica.
        edit: A function that rewrites or drops the data of each event. It is given when this answer
            continues one that was interrupted.

    Attributes:
        phase: How much of the answer has arrived.
        error: The error or abort that ended the answer, if any. The parser does not pass it on to
            the client.
        progress: A counter that grows with each event that has text.
        texts: The text chunks of a chat answer; None if the answer has more than plain text.
        identity: The fields that are the same in all events of a chat answer, such as its id.
        next_sequence_number: The number of the next event in a stream of ``/v1/responses``.
    """

    def __init__(
        self, call: Call, replica: str, edit: Callable[[bytes], bytes] | None = None
    ) -> None:
        self.phase = Phase.WAITING
        self.error: ErrorEvent | None = None
        self.progress = 0
        self.texts: list[str] | None = []
        self.identity: dict[str, Any] = {}
        self.next_sequence_number = 0
        self._call = call
        self._replica = replica
        self._edit = edit
        self._model_field = b'"model":' + msgspec.json.encode(call.name)
        self._incomplete_event = b""
        self._stop_reason: Any = UNSET
        """The stop reason from the ``message_delta`` events in a stream of ``/v1/messages``."""
        self._prompt_tokens: int | None = None
        self._answer_tokens: int | None = None
        self._estimate = 0

    @property
    def has_text(self) -> bool:
        """Whether the first token has arrived."""
        return self.phase not in _WITHOUT_TEXT

    @property
    def is_finished(self) -> bool:
        """Whether the answer's last token has arrived. The usage and final event can follow."""
        return self.phase in (Phase.FINISHED, Phase.DONE)

    @property
    def is_done(self) -> bool:
        """Whether the response is over: its final event, or its whole body, has arrived."""
        return self.phase in _ENDED

    @property
    def has_usage(self) -> bool:
        """Whether the engine has reported its token counts."""
        return self._prompt_tokens is not None

    def tokens(self) -> tuple[int, int]:
        """Return the prompt and answer token counts: the engine's own, or else an estimate."""
        if self._call.endpoint.is_free:
            return 0, 0
        prompt = self._prompt_tokens
        answer = self._answer_tokens
        if answer is None or not self.is_finished:
            answer = max(answer or 0, self._estimate)
        if prompt is None:
            prompt = self._call.prompt_tokens()
        return prompt, answer

    def read_whole(self, body: bytes) -> bytes:
        """Parse a non-streamed answer; return the body for the client, or ``b""`` if incomplete."""
        part = _part_of(body)
        if part is None and _is_cut_off(body):
            return b""
        part = part or _Part()
        if _is_aborted(part):
            self.error = _ABORT
            return b""
        self._advance(Phase.DONE)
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
        """Parse the next bytes of a server-sent event stream; return the events to forward.

        An incomplete event is buffered until a later call completes it.
        """
        text = self._incomplete_event + piece
        if b"\r" in text:
            text = text.replace(b"\r\n", b"\n")
        if b"}\ndata:" in text:
            text = _NO_EMPTY_LINE.sub(b"}\n\n", text)
        *events, self._incomplete_event = text.split(b"\n\n")
        passed = b""
        for event in events:
            if self.error is None and (event := self._read_event(event)):
                passed += event + b"\n\n"
        return passed

    def read_end(self) -> bytes:
        """Finish parsing a stream of server-sent events; return the last bytes for the client.

        The result supplies up to two things that the inference engine has left out:

        - A last event that lacks only its terminating empty line is completed and returned.
        - A missing ``[DONE]`` event is added, if the API endpoint ends its streams with one.
        """
        data = data_of(self._incomplete_event)
        texts = self.texts
        # Do not record this event's text as part of the answer so far: if the stream broke, the
        # client never receives the event.
        self.texts = None
        is_whole_event = data.strip() == b"[DONE]" or _part_of(data) is not None
        passed = self.read(b"\n\n") if is_whole_event else b""
        self.texts = texts
        lacks_done = self._call.endpoint.has_chunks and not self.is_done
        return passed + DONE if lacks_done else passed

    def _advance(self, phase: Phase) -> None:
        """Advance the answer to ``phase``, unless it is already in that phase or a later one."""
        if phase in _NEXT_PHASES[self.phase]:
            self.phase = phase

    def _read_event(self, event: bytes) -> bytes:
        data = data_of(event)
        if self._edit is not None and data.lstrip().startswith(b"{"):
            data = self._edit(data)
            if not data:
                return b""
            event = b"data: " + data
        if (part := _part_of(data)) is None:
            return self._read_unparsed(event, data)
        if part.choices and not part.error:
            self._note_choices(part, part.choices)
        else:
            inner = part.response or part.message
            subject = inner if isinstance(inner, _Part) else part
            self._note_named_event(event, part, subject)
            part = subject
            event = self._with_ids(event, part)
        if self.error is not None:
            return b""
        if part.usage is not None:
            self._note_usage(part.usage)
            if not part.choices and not self._call.wants_usage:
                return b""
        return self._with_name(event, part)

    def _read_unparsed(self, event: bytes, data: bytes) -> bytes:
        """Handle a server-sent event that is ``[DONE]``, a comment, or in an unknown format.

        ``data`` is the event's data field. Return the event to forward, or ``b""`` to drop it.
        """
        if event.startswith(_ERROR_EVENT_NAMES):
            self.error = ErrorEvent(_status_of(None), data.strip(), event + b"\n\n")
            return b""
        if data.strip() == b"[DONE]":
            self._advance(Phase.DONE if self.has_text else Phase.EMPTY)
        elif data:
            self._advance(Phase.STREAMING)
            self.texts = None
            self.progress += 1
        return event if data or self.has_text else b""

    def _note_choices(self, part: _Part, choices: list[_Choice]) -> None:
        """Update the answer's text and phase from a streamed chunk of a chat or text completion."""
        for choice in choices:
            if choice.finish_reason and _is_aborted(part):
                self.error = _ABORT
                return
        if not self.identity:
            self.identity = {"id": part.id, "created": part.created}
        for choice in choices:
            for field, value in (choice.delta or {"text": choice.text}).items():
                if value and field != "role":
                    if self.phase is _WAITING:
                        self._advance(Phase.STREAMING)
                    self._estimate += 1
                    self.progress += 1
                    if self.texts is not None and field == "content" and type(value) is str:
                        self.texts.append(value)
                    else:
                        self.texts = None
            if choice.finish_reason:
                self._advance(Phase.FINISHED)

    def _note_named_event(self, event: bytes, part: _Part, subject: _Part) -> None:
        """Update the answer's state from a streamed event of ``/v1/responses`` or ``/v1/messages``.

        ``event`` is the raw server-sent event, and ``part`` is its decoded data. ``subject`` is the
        response or message object within that data, if there is one.
        """
        kind = str(part.type)
        if subject.error or kind in ("error", "response.failed"):
            status = _status_of(subject.error)
            self.error = ErrorEvent(status, data_of(event).strip(), event + b"\n\n")
            return
        if event.startswith(_ERROR_EVENT_NAMES):
            # llama.cpp omits the envelope on /v1/messages.
            status = _status_of({"code": part.code, "type": part.type})
            data = b'{"type":"error","error":%b}' % data_of(event).strip().replace(b"\n", b"")
            self.error = ErrorEvent(status, data, b"event: error\ndata: %b\n\n" % data)
            return
        if subject.status == "cancelled" or (kind == "message_stop" and self._stop_reason is None):
            self.error = _ABORT
            return
        if kind in _LAST_EVENTS:
            self._advance(Phase.DONE)
        elif kind == "message_delta":
            # Several of these events are allowed, and only one needs to have the reason.
            if isinstance(part.delta, dict) and not self._stop_reason:
                self._stop_reason = part.delta.get("stop_reason", self._stop_reason)
        elif kind.endswith("delta"):
            if self.phase is _WAITING:
                self._advance(Phase.STREAMING)
            self._estimate += 1
            self.progress += 1
        if type(part.sequence_number) is int:  # llama.cpp does not number its events
            self.next_sequence_number = part.sequence_number
        self.next_sequence_number += 1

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
        """Replace the engine's model name by the name that the client used."""
        if type(part.model) is str:
            for spelling in _spellings("model", part.model):
                if spelling in text:
                    return text.replace(spelling, self._model_field)
        elif part.choices and part.model is None:
            return text.replace(b"{", b"{%b," % self._model_field, 1)
        return text

    def _with_ids(self, text: bytes, part: _Part) -> bytes:
        """Append the model replica's name to the ``/v1/responses`` ids in ``text``.

        A later request that refers to such an id can then be routed to the same replica.
        """
        if self._call.endpoint is RESPONSES:
            previous = "previous_response_id"
            for field, value in (("id", part.id), (previous, self._call.get(previous))):
                if isinstance(value, str) and value:
                    ours = f'"{field}":{json.dumps(response_id(value, self._replica))}'.encode()
                    for spelling in _spellings(field, value):
                        text = text.replace(spelling, ours)
        return text


def data_of(event: bytes) -> bytes:
    r"""Return the data of a server-sent event; empty for a comment.

    >>> data_of(b'event: ping\ndata:{}'), data_of(b": still here")
    (b'{}', b'')
    """
    if event[:5] == b"data:" and b"\n" not in event:
        return event[5:]
    return b"\n".join(line[5:] for line in event.split(b"\n") if line.startswith(b"data:"))


def _part_of(data: bytes) -> _Part | None:
    """Decode the JSON of an inference engine's event or response; None for an unknown format."""
    try:
        return _decode_part(data)
    except ValueError, RecursionError:
        if not data.lstrip().startswith(b"{"):
            return None
    try:  # engines in Python write NaN and -Infinity, and others split UTF-8 sequences
        return msgspec.convert(json.loads(data.decode(errors="replace")), _Part)
    except ValueError, RecursionError:
        return None


def _is_aborted(part: _Part) -> bool:
    """Return whether a chunk or a non-streamed answer says that the engine aborted the request."""
    if part.type == "message":
        # vLLM leaves out null fields here. Simple engines never send a stop reason, so a missing
        # one counts only together with vLLM's kind of id.
        is_omitted = part.stop_reason is UNSET and str(part.id).startswith("chatcmpl-")
        return part.stop_reason is None or is_omitted
    reasons = [choice.finish_reason for choice in part.choices or ()]
    return "abort" in reasons or part.status == "cancelled"


def _is_cut_off(body: bytes) -> bool:
    """Return whether a body is empty or is truncated JSON."""
    try:
        json.loads(body.decode(errors="replace"))
    except ValueError, RecursionError:
        return body.lstrip()[:1] in (b"", b"{", b"[")
    return False


def _status_of(error: object) -> int:
    """Return the HTTP status for the error object in an inference engine's stream.

    vLLM and llama.cpp put the status into the object's ``code`` field. Without it, the result is
    400 if the error's type means a bad request, and otherwise 500.
    """
    about = error if isinstance(error, dict) else {}
    code = about.get("code")
    if isinstance(code, int) and 400 <= code < 600:
        return code
    is_bad = about.get("type") in ("invalid_request_error", "BadRequestError")
    return HTTPStatus.BAD_REQUEST if is_bad else HTTPStatus.INTERNAL_SERVER_ERROR


@lru_cache(maxsize=256)
def _spellings(field: str, value: str) -> tuple[bytes, ...]:
    """Return the byte strings that an inference engine may write for ``"field": "value"``.

    The variants differ in whitespace and in the escaping of non-ASCII characters. Searching a JSON
    text for them cannot match inside a string value, because quotes are escaped there.
    """
    values = {json.dumps(value), json.dumps(value, ensure_ascii=False)}
    texts = (f'"{field}":{gap}{each}' for gap in ("", " ") for each in values)
    return tuple(text.encode(errors="replace") for text in texts)
