"""Parses the few fields of a request that a gateway needs. The engine validates the rest.

Only the top level of a body is decoded. Its values stay bytes, and reach the engine unchanged.
"""

import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import Raw

from kvstore.serving.problems import Problem


class Endpoint(NamedTuple):
    """An endpoint of the model API below ``/v1/``, and how the gateway handles its requests.

    Attributes:
        needs: The name of a field that each request body must have.
        generates: Whether the inference engine generates an answer, token by token.
        has_chunks: Whether a streamed answer is a series of events with a ``choices`` field, ended
            by ``[DONE]``. If False, a streamed answer consists of named events.
        is_free: Whether requests count as zero tokens of the caller's usage.
    """

    path: str
    needs: str = "model"
    generates: bool = False
    has_chunks: bool = False
    is_free: bool = False


CHAT: Final = Endpoint("chat/completions", "messages", generates=True, has_chunks=True)
COMPLETIONS: Final = Endpoint("completions", "prompt", generates=True, has_chunks=True)
RESPONSES: Final = Endpoint("responses", generates=True)
MESSAGES: Final = Endpoint("messages", "messages", generates=True)
COUNT_TOKENS: Final = Endpoint("messages/count_tokens", "messages", is_free=True)
EMBEDDINGS: Final = Endpoint("embeddings")
RERANK: Final = Endpoint("rerank", "query")

MAX_TOKENS: Final = ("max_tokens", "max_completion_tokens", "max_output_tokens")

BYTES_PER_TOKEN: Final = 4
"""Used to estimate tokens from the length of a text."""

_ANSWER_TOKENS_DEFAULT: Final = 500
"""Tokens that are reserved for an answer if its request sets no maximum."""

_PROMPT_FIELDS: Final = frozenset(
    ("messages", "prompt", "input", "system", "instructions", "tools", "query", "documents")
)

_MEDIA: Final = re.compile(rb'"(?:url|data|file_data|(?:image|audio|video)_url)"\s*:\s*"[^"]*+')
"""Matches the JSON fields with images, audio and files, which token estimates leave out."""

_ID_SEPARATOR: Final = "-at-"
"""The separator in the id of a response, between the engine's id and the name of the replica."""

decode_fields: Final = msgspec.json.Decoder(dict[str, Raw]).decode


class Call(NamedTuple):
    """A client's request to a model, after the serving gateway has validated it.

    Attributes:
        name: The model name in the request.
        fields: The JSON body to send to a replica, by top-level field. The values stay encoded.
        wants_usage: Whether the client wants a streamed answer to end with the token counts.
        replica: The name of the replica that must answer, because it holds the previous response
            that the request refers to; empty if any replica can answer.
    """

    endpoint: Endpoint
    name: str
    fields: Mapping[str, Raw]
    is_stream: bool
    wants_usage: bool
    replica: str

    def get(self, field: str) -> Any:
        """Decode a field of the request body; None if it is missing or cannot be decoded."""
        return _value(self.fields, field)

    def prompt_tokens(self) -> int:
        """Estimate the tokens of the prompt, from its text alone."""
        size = 0
        for field in _PROMPT_FIELDS & self.fields.keys():
            text = _MEDIA.sub(b"", bytes(self.fields[field]))
            size += len(text) - 3 * text.count(b"\\u")  # count an escape as 3 bytes, as in UTF-8
        return size // BYTES_PER_TOKEN

    def expected_tokens(self) -> int:
        """Estimate the tokens of prompt and answer together."""
        if not self.endpoint.generates:
            return 0 if self.endpoint.is_free else self.prompt_tokens()
        maxima = filter(None, map(self._count, MAX_TOKENS))
        tokens_per_answer = next(maxima, _ANSWER_TOKENS_DEFAULT)
        answers = self._count("n") or 1
        return self.prompt_tokens() + tokens_per_answer * answers

    def _count(self, field: str) -> int:
        value = self.get(field)
        return int(value) if isinstance(value, int | float) and value > 0 else 0


def check(endpoint: Endpoint, body: bytes) -> Call:
    """Validate the fields of a request that the gateway needs.

    Raises:
        Problem: the request is invalid.
    """
    fields = _decode(body)
    name = _value(fields, "model")
    if not isinstance(name, str) or not name:
        raise _bad("the request must say which model to use", "model")
    if fields.get(endpoint.needs, _NULL) == _NULL:
        raise _bad(f"the request has no {endpoint.needs!r}", endpoint.needs)
    is_stream = bool(_value(fields, "stream"))
    wants_usage = True
    if is_stream and endpoint.has_chunks:
        options = _value(fields, "stream_options") or {}
        if not isinstance(options, dict):
            raise _bad("stream_options must be an object", "stream_options")
        wants_usage = bool(options.get("include_usage"))
        fields["stream_options"] = raw({**options, "include_usage": True})
    replica = _extract_replica(fields) if endpoint is RESPONSES else ""
    return Call(endpoint, name, fields, is_stream, wants_usage, replica)


def raw(value: object) -> Raw:
    """Encode a value as JSON, for use as a field of a request body."""
    return Raw(msgspec.json.encode(value))


_NULL: Final = raw(None)


def response_id(engine_id: str, replica: str) -> str:
    """Return the response id for clients: the engine's id plus the replica's encoded name.

    From this id, any gateway can route a follow-up request to the replica that has the response.
    """
    return f"{engine_id}{_ID_SEPARATOR}{replica.encode().hex()}"


def unknown_response() -> Problem:
    """Return the error for a ``previous_response_id`` that no replica has."""
    message = "no running replica has the previous response: send the whole conversation as input"
    code = "previous_response_not_found"
    return Problem(HTTPStatus.BAD_REQUEST, message, code, param="previous_response_id")


def _extract_replica(fields: dict[str, Raw]) -> str:
    """Return the name of the replica that must serve a follow-up request, or "" if any may.

    Gateways append a replica's name to the response ids that they give to clients. This takes that
    name from the request's ``previous_response_id``, and puts the inference engine's original id
    back into ``fields``.
    """
    for field in ("background", "conversation"):
        if _value(fields, field):
            raise _bad(f"a gateway stores no responses, so {field!r} cannot be used", field)
    previous = _value(fields, "previous_response_id")
    if not previous:
        return ""
    engine_id, _, replica = str(previous).rpartition(_ID_SEPARATOR)
    if not engine_id or not replica:
        raise unknown_response()
    fields["previous_response_id"] = raw(engine_id)
    try:
        return bytes.fromhex(replica).decode()
    except ValueError:
        raise unknown_response() from None


def _decode(body: bytes) -> dict[str, Raw]:
    try:
        if not body.isascii():
            body.decode()  # msgspec does not check what it skips
        return decode_fields(body)
    except msgspec.ValidationError:
        raise _bad("send a JSON object") from None
    except ValueError as error:
        raise _bad(f"this is no JSON: {error}") from None
    except RecursionError:
        raise _bad("this JSON is nested too deeply") from None


def _value(fields: Mapping[str, Raw], field: str) -> Any:
    try:
        return msgspec.json.decode(fields[field]) if field in fields else None
    except ValueError, RecursionError:
        return None


def _bad(message: str, field: str | None = None) -> Problem:
    return Problem(HTTPStatus.BAD_REQUEST, message, param=field)
