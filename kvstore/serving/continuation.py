"""Lets another replica continue a chat's answer that broke in the middle.

What was said becomes the last message of the request, and the engine is told to go on with it. That
is right only if the rest of the answer depends on nothing but its text so far. It is not so with
tools, a grammar, stop strings, a seed or penalties, and nobody knows all such fields of all
engines. So a request is continued only if each of its fields is known to be harmless.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from msgspec import Raw

from kvstore.serving.calls import CHAT, MAX_TOKENS, raw

if TYPE_CHECKING:
    from kvstore.serving.calls import Call
    from kvstore.serving.transcript import Transcript

_HARMLESS: Final = frozenset(
    {"model", "messages", "stream", "stream_options", "temperature", "top_p", "top_k", "min_p"}
    | {"user", "metadata", "store", "prompt_cache_key", "safety_identifier", *MAX_TOKENS}
)

_NEUTRAL: Final[dict[str, object]] = {
    "n": 1,
    "frequency_penalty": 0,
    "presence_penalty": 0,
    "logprobs": False,
    "stop": [],
    "tools": [],
}
"""Values that clients send although they change nothing."""


class Continuation(NamedTuple):
    """The request for the rest of an answer.

    Attributes:
        said: The tokens that the client has, taken to be one for each event.
        identity: The fields that all events of the answer share.
        revision: The one that has begun the answer.
    """

    call: Call
    said: int
    identity: dict[str, Any]
    revision: str

    def edit(self, data: bytes) -> bytes:
        """Make an event of the rest look as if the first replica had sent it; drop the greeting."""
        try:
            event = json.loads(data)
            event.update((name, value) for name, value in self.identity.items() if name in event)
            for choice in event.get("choices") or ():
                has_role = choice["delta"].pop("role", None)
                if has_role and not (any(choice["delta"].values()) or choice.get("finish_reason")):
                    return b""
            if usage := event.get("usage"):  # the engine counts what was said as prompt
                usage["prompt_tokens"] -= self.said
                usage["completion_tokens"] += self.said
        except (ValueError, LookupError, TypeError, AttributeError):  # it has another form
            return data
        return json.dumps(event, separators=(",", ":")).encode()


def continuation_of(call: Call, transcript: Transcript, revision: str) -> Continuation | None:
    """Return the request for the rest of an answer; None if it cannot be continued rightly."""
    if call.endpoint is not CHAT or not transcript.texts or transcript.is_finished:
        return None
    if any(call.get(name) not in (None, _NEUTRAL.get(name)) for name in {*call.fields} - _HARMLESS):
        return None
    text, said = "".join(transcript.texts), len(transcript.texts)
    if "<think>" in text or "\ufffd" in text:  # templates drop reasoning; half a character is lost
        return None
    match call.get("messages"):
        case [*_, {"role": "user" | "tool"}]:
            last = json.dumps({"role": "assistant", "content": text}).encode()
            messages = Raw(b"%b,%b]" % (bytes(call.fields["messages"])[:-1], last))
        case _:
            return None
    fields = {**call.fields, "messages": messages}
    fields |= {"continue_final_message": raw(True), "add_generation_prompt": raw(False)}
    for name in MAX_TOKENS:
        if isinstance(most := call.get(name), int | float) and most > 0:
            if most <= said:
                return None
            fields[name] = raw(int(most) - said)
    return Continuation(call._replace(fields=fields), said, transcript.identity, revision)
