"""Builds the request with which another replica continues an interrupted chat answer.

The text so far becomes the last message of the request, and the engine is told to continue that
message. This is exact only if the rest of the answer depends on nothing but the text so far. Tools,
a grammar, stop strings, a seed or penalties break that condition, and no list has all such fields
of all engines. So a request is continued only if each of its fields is known to be harmless.

Whitespace at the break would be duplicated: many chat templates strip it from a message, and two
newlines together are a different token from each alone. So it is left out of the request, and the
engine must generate it again. If the engine generates something else, the answer ends in an error.

With reasoning models, the result also depends on the chat template and the engine. They may drop
the ``<think>`` block of the last message, or add a second one, or omit the empty block that
``enable_thinking: false`` stands for. A `TemplateCheck` finds that out before the answer goes on.
"""

import json
import re
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

from msgspec import Raw

from kvstore.serving.calls import CHAT, MAX_TOKENS, Call, raw
from kvstore.serving.transcript import Transcript

_HARMLESS: Final = frozenset(
    {"model", "messages", "stream", "stream_options", "temperature", "top_p", "top_k", "min_p"}
    | {"user", "metadata", "store", "prompt_cache_key", "safety_identifier", *MAX_TOKENS}
)

_DEFAULTS: Final[dict[str, object]] = {
    "n": 1,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "logprobs": False,
    "stop": [],
    "tools": [],
}
"""Request fields with their default values. A request that sends these can still be continued."""

_TEMPLATE_OPTIONS: Final = "chat_template_kwargs"
_NO_THINKING: Final = {"enable_thinking": False}

_ENDS_IN_WHITESPACE: Final = re.compile(r"[\W_]*\s")
"""Matches a token that ends in whitespace. It has no letters, but may begin with punctuation."""

_DIFFERS: Final = b'{"error":{"code":409,"message":"the answer goes on differently"}}'
"""The error event for a continuation that differs from the text that the client has received.

Its status is a 4xx, so that the replica does not count as failed.
"""


class TemplateCheck(NamedTuple):
    """Two test requests that show whether an inference engine can resume a partial chat answer.

    To resume an answer, the gateway appends it to the request as the last message. The engine's
    chat template then turns the messages into a prompt, and might alter that message, for example
    by dropping its ``<think>`` block.

    So the request is sent without and with the partial answer, and each response reports the number
    of prompt tokens. `passes` checks that they differ by the number of tokens in the partial
    answer. Each test request asks for only one token of output.

    Attributes:
        plain: The request without the partial answer.
        prefilled: The request with the partial answer.
        pieces: The partial answer, as one string per token.
    """

    plain: Call
    prefilled: Call
    pieces: list[str]

    def passes(self, plain: Transcript, prefilled: Transcript) -> bool:
        """Return whether two test responses show that the engine can resume a partial chat answer.

        All of these must hold:

        - Both responses report their number of prompt tokens.
        - The number in `prefilled` is higher by exactly the number of tokens in the partial answer.
        - The output in `prefilled` is ordinary message text, without tool calls or a separate
          reasoning field.
        - That output does not start by repeating the partial answer.

        Args:
            plain: The response to the request without the partial answer.
            prefilled: The response to the same request with the partial answer appended.
        """
        if not (plain.has_usage and prefilled.has_usage) or prefilled.texts is None:
            return False
        plain_prompt_tokens, _ = plain.tokens()
        prefilled_prompt_tokens, _ = prefilled.tokens()
        added_tokens = prefilled_prompt_tokens - plain_prompt_tokens
        is_echoed = "".join(prefilled.texts).startswith("".join(self.pieces))
        return added_tokens == len(self.pieces) and not is_echoed


@dataclass
class Continuation:
    """The request that asks a second model replica to finish an interrupted chat answer.

    The request contains the answer so far, and tells the inference engine to continue that text.

    Attributes:
        call: The request to send.
        prefilled_tokens: The number of tokens of the answer that `call` contains. Each event that
            the first replica streamed is counted as one token.
        overlap: The end of the answer so far, such as trailing whitespace, that the client has
            received but `call` leaves out. The engine must generate exactly this text first, and it
            is not sent to the client again.
        identity: The ``id`` and ``created`` fields of the first replica's events. They are copied
            into the second replica's events, so that the client sees one answer.
        revision: The revision of the model that began the answer.
        check: For a reasoning model, two test requests to send to the second replica before `call`.
            They show whether its chat template keeps a partial answer unchanged. None if no test is
            needed.
    """

    call: Call
    prefilled_tokens: int
    overlap: str
    identity: dict[str, Any]
    revision: str
    check: TemplateCheck | None = None

    def edit(self, data: bytes) -> bytes:
        """Rewrite an event of a streamed answer that a second model replica is continuing.

        The event must look as if the replica that began the answer had sent it. So the ``role``
        field is removed, and so is any text that the client has already received. Returns ``b""``
        if the event is empty after that.
        """
        try:
            event = json.loads(data)
            event.update((name, value) for name, value in self.identity.items() if name in event)
            for choice in event.get("choices") or ():
                if choice.get("finish_reason") == "abort":
                    return data
                delta = choice["delta"]
                is_last = choice.get("finish_reason")
                is_edited = delta.pop("role", None) or self.overlap
                if overlap := self.overlap:
                    text = delta.get("content") or ""
                    is_within_overlap = overlap.startswith(text) and not is_last
                    if not (text.startswith(overlap) or is_within_overlap):
                        return _DIFFERS
                    delta["content"] = text[len(overlap) :]
                    self.overlap = overlap[len(text) :]
                if is_edited and not (any(delta.values()) or is_last):
                    return b""
            if usage := event.get("usage"):  # the engine counts the text so far as prompt
                usage["prompt_tokens"] -= self.prefilled_tokens
                usage["completion_tokens"] += self.prefilled_tokens
        except ValueError, LookupError, TypeError, AttributeError, RecursionError:
            return data  # an unknown format
        return json.dumps(event, separators=(",", ":")).encode()


def continuation_of(call: Call, transcript: Transcript, revision: str) -> Continuation | None:
    """Build the request that asks another model replica to finish an interrupted chat answer.

    Args:
        call: The client's original request.
        transcript: The part of the answer that has arrived.
        revision: The revision of the model that began the answer.

    Returns:
        None if the answer cannot be resumed as if it had never been interrupted, for example
        because the request uses tools or a seed.
    """
    pieces = transcript.texts
    if call.endpoint is not CHAT or not pieces or transcript.is_finished:
        return None
    disables_thinking = call.get(_TEMPLATE_OPTIONS) == _NO_THINKING
    others = {*call.fields} - _HARMLESS
    if disables_thinking:
        others.remove(_TEMPLATE_OPTIONS)
    if any(call.get(name) not in (None, _DEFAULTS.get(name)) for name in others):
        return None
    prefilled_tokens = len(pieces)
    while prefilled_tokens and _ENDS_IN_WHITESPACE.fullmatch(pieces[prefilled_tokens - 1]):
        prefilled_tokens -= 1
    text = "".join(pieces[:prefilled_tokens])
    has_split_character = "\ufffd" in text
    if not text or has_split_character or not _ends_with_question(call):
        return None
    rest = _with_answer(call, text)
    for name in MAX_TOKENS:
        tokens_max = call.get(name)
        if isinstance(tokens_max, int | float) and tokens_max > 0:
            if tokens_max <= len(pieces):
                return None
            rest = rest._replace(
                fields={**rest.fields, name: raw(int(tokens_max) - prefilled_tokens)}
            )
    check = None
    if "think>" in text:
        check = _template_check(call, pieces[:prefilled_tokens])
    elif disables_thinking:
        # Only the start of the message can differ. A later event may hold several tokens.
        check = _template_check(call, pieces[:1])
    overlap = "".join(pieces[prefilled_tokens:])
    return Continuation(rest, prefilled_tokens, overlap, transcript.identity, revision, check)


def _ends_with_question(call: Call) -> bool:
    match call.get("messages"):
        case [*_, {"role": "user" | "tool"}]:
            return True
        case _:
            return False


def _with_answer(call: Call, text: str) -> Call:
    """Return a copy of a chat request, with ``text`` prefilled as the start of the answer."""
    last = json.dumps({"role": "assistant", "content": text}).encode()
    added = {
        "messages": Raw(b"%b,%b]" % (bytes(call.fields["messages"])[:-1], last)),
        "continue_final_message": raw(True),
        "add_generation_prompt": raw(False),
    }
    return call._replace(fields={**call.fields, **added})


def _template_check(call: Call, pieces: list[str]) -> TemplateCheck:
    fields = {name: value for name, value in call.fields.items() if name not in MAX_TOKENS}
    plain = call._replace(fields={**fields, "max_tokens": raw(1)})
    return TemplateCheck(plain, _with_answer(plain, "".join(pieces)), pieces)
