"""Session affinity: finds the requests that belong together, so that one replica answers them.

Clients seldom name their session. But each turn of a conversation repeats the earlier turns, so its
*opening*, the messages up to the first user message, identifies it. That needs no state, and all
gateways agree on it. Two kinds of traffic need more, which each gateway learns by itself:

- Agents and few-shot prompts all have the same opening. Once a prefix has been seen with several
  different next messages, that next message tells the conversations apart.
- Questions about a long *document* have different openings, and the replica that has the document
  in its cache should answer them all. A long system prompt looks the same, but all replicas should
  share its load. So a document keeps its requests together until many conversations use it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from hashlib import blake2b
from typing import Any, Final, NamedTuple

import msgspec

SESSION_HEADERS: Final = ("x-session-id", "session-id", "session_id")
"""Request headers that can carry a session id. They are in lower case, as in gRPC metadata."""

PROMPT_CHARACTERS: Final = 1_000
"""Number of leading characters that identify the conversation of a prompt without messages."""

DOCUMENT_BYTES: Final = 2_048
"""Minimum size of a text that counts as a long document for routing.

This is also the size of the prefix that identifies the document.
"""

SHARED_PREFIX_MIN: Final = 4
"""Once this number of conversations have the same prefix, it no longer identifies any of them."""

BATCHED_CALLS_MAX: Final = 16
"""Number of concurrent requests up to which a replica is never overloaded: engines batch them."""

_STEPS_MAX: Final = 256
"""Number of leading messages that are used to tell conversations apart."""

_CACHE_ENTRIES_MAX: Final = 50_000


class Conversation(NamedTuple):
    """The features of a model request that identify its conversation, for session affinity.

    If the client sent a session id, `opening` is that id, and the other fields are empty. Otherwise
    the fields come from the prompt, which is either a list of chat messages or a single text.

    Attributes:
        opening: The start of the prompt, which each request of the conversation repeats: the
            messages up to and including the first user message, or the first `PROMPT_CHARACTERS`
            characters of a text.
        steps: Hashes of ever longer prefixes of the prompt, to tell apart conversations with the
            same opening. The first covers the opening, and each further one adds a message or a
            line of text. Empty for a text of at most `PROMPT_CHARACTERS` characters.
        document: A hash that identifies a long text at the start of the prompt, such as a pasted
            article; empty if there is none. Separate conversations about that text share this hash,
            even if their first questions differ.
    """

    opening: str
    steps: tuple[str, ...] = ()
    document: str = ""


class Keys(NamedTuple):
    """The two routing keys of a request.

    ``revision`` is hashed to choose between the canary and the current revision. ``replica`` is
    hashed to choose a replica.
    """

    revision: str
    replica: str


class _Message(msgspec.Struct):
    role: Any = None


_decode_list: Final = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_message: Final = msgspec.json.Decoder(_Message).decode


def conversation_of(body: Mapping[str, msgspec.Raw], headers: Mapping[str, str]) -> Conversation:
    """Extract the features that identify a request's conversation, for any API endpoint."""
    try:
        return _from_session_id(body, headers) or _from_content(body)
    except ValueError, RecursionError:  # the engine will report the malformed request
        return Conversation("")


def _from_session_id(
    body: Mapping[str, msgspec.Raw], headers: Mapping[str, str]
) -> Conversation | None:
    metadata = _decoded(body.get("metadata"))
    names = (
        _decoded(body.get("prompt_cache_key")),
        *map(headers.get, SESSION_HEADERS),
        _decoded(body.get("user")),
        metadata.get("user_id") if isinstance(metadata, dict) else None,
    )
    return next((Conversation(str(name)) for name in names if name), None)


def _from_content(body: Mapping[str, msgspec.Raw]) -> Conversation:
    message_field = body.get("messages") or body.get("input")
    if message_field is None:
        prompt = str(_decoded(body.get("prompt") or body.get("query")))
        opening = prompt[:PROMPT_CHARACTERS]
        rest = prompt[PROMPT_CHARACTERS:]
        lines = map(_bytes, [opening, *rest.split("\n", _STEPS_MAX)])
        steps = _digests(lines)
        return Conversation(opening, steps, steps[0]) if rest else Conversation(opening)
    try:
        messages = _decode_list(message_field)
        roles = (_decode_message(each).role for each in messages)
        first = next((at for at, role in enumerate(roles) if role == "user"), 0)
    except msgspec.ValidationError:  # a text, or texts to embed
        messages = [message_field]
        first = 0
    system = [body[name] for name in ("system", "instructions") if name in body]
    parts = [_decoded(each) for each in (*system, *messages[: first + 1])]
    text = msgspec.json.encode(parts)
    before = len(text) - len(msgspec.json.encode(parts[-1:]))  # the system prompt ends here
    end = before + DOCUMENT_BYTES if len(text) - before > DOCUMENT_BYTES else before
    document = _digests([text[:end]])[0] if end >= DOCUMENT_BYTES else ""
    steps = _digests([text, *messages[first + 1 : first + _STEPS_MAX]])
    return Conversation(text.decode(), steps, document)


def _decoded(value: msgspec.Raw | None) -> Any:
    return None if value is None else msgspec.json.decode(value)


def _bytes(text: str) -> bytes:
    return text.encode("utf-8", "surrogatepass")


def _digests(parts: Iterable[Any]) -> tuple[str, ...]:
    """Return cumulative digests: of the first part, of the first two parts, and so on."""
    digest = blake2b(digest_size=8)
    found = []
    for part in parts:
        digest.update(part)
        found.append(digest.hexdigest())
    return tuple(found)


class Conversations:
    """Tracks which prompt prefixes recent requests share, to derive routing keys from them.

    The statistics are kept in LRU caches of bounded size.
    """

    def __init__(self) -> None:
        self._extensions: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        """For the digest of each prefix, the digests of its extensions by one more message."""
        self._document_conversations: OrderedDict[str, tuple[str, ...]] = OrderedDict()
        """For each document, the multi-turn conversations that began with it."""
        self._routed_by_document: OrderedDict[str, bool] = OrderedDict()
        """For each conversation, whether it is routed by its document instead of its own key."""
        self._last_document = ""
        self._document_streak = 0
        """Number of consecutive requests that began with `_last_document`."""

    def keys(self, conversation: Conversation, calls: Callable[[str], int]) -> Keys:
        """Return two routing keys for a request: one chooses the model revision, one the replica.

        Normally both keys identify the request's conversation, so that its requests reach the same
        replica. If the prompt starts with a long document, the replica key identifies the document
        instead, so that questions about it reach the replica that has it cached. This is not done
        if many conversations use the document, or if that replica is too busy.

        Each call updates the statistics on recent prompts, which affect the keys of later requests.

        Args:
            conversation: The request's identifying features, from `conversation_of`.
            calls: A function that takes a replica key, and returns the number of requests in
                progress at that key's replica.
        """
        opening, steps, document = conversation
        own = 0  # the step that identifies the conversation: the first after all shared prefixes
        for at in range(1, len(steps)):
            if _add_and_count(self._extensions, steps[at - 1], steps[at]) >= SHARED_PREFIX_MIN:
                own = at
        identity = steps[own] if own else opening
        self._document_streak = self._document_streak + 1 if document == self._last_document else 1
        self._last_document = document
        if not document:
            return Keys(identity, identity)
        if own + 1 < len(steps):
            _add_and_count(self._document_conversations, document, steps[own])
        load = calls(document)
        by_document = self._routed_by_document.get(steps[own])
        if by_document is None:
            is_shared = len(self._document_conversations.get(document, ())) >= SHARED_PREFIX_MIN
            is_burst = min(self._document_streak - 1, load) >= SHARED_PREFIX_MIN
            by_document = not is_shared and not is_burst
        by_document = _cache_put(
            self._routed_by_document, steps[own], by_document and load < BATCHED_CALLS_MAX
        )
        return Keys(identity, document if by_document else identity)


def _add_and_count(seen: OrderedDict[str, tuple[str, ...]], key: str, value: str) -> int:
    """Add `value` to the distinct values in ``seen[key]``, and return how many there are.

    At most `SHARED_PREFIX_MIN` values are kept for each key, so the result is never higher.
    """
    values = seen.get(key, ())
    if len(values) < SHARED_PREFIX_MIN and value not in values:
        values = (*values, value)
    return len(_cache_put(seen, key, values))


def _cache_put[T](recent: OrderedDict[str, T], key: str, value: T) -> T:
    recent[key] = value
    recent.move_to_end(key)
    if len(recent) > _CACHE_ENTRIES_MAX:
        recent.popitem(last=False)
    return value
