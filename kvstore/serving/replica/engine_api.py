"""The replica's own requests to an engine: its model names, probes and capability tests."""

from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

import aiohttp
import msgspec

from kvstore.serving.calls import CHAT, check
from kvstore.serving.transcript import Transcript

UNREACHABLE: Final = 0
"""Stands in for the HTTP status if no response arrived."""

BUSY: Final = (429, 502, 503, 504)
"""The statuses of an engine that is loading its model, or is overloaded."""

_HELLO: Final = {"role": "user", "content": "Hello"}

PROBES: Final[Mapping[str, Mapping[str, Any]]] = {
    "chat/completions": {"messages": [_HELLO], "max_tokens": 1},
    "completions": {"prompt": "Hello", "max_tokens": 1},
    "embeddings": {"input": "Hello"},
    "rerank": {"query": "Hello", "documents": ["Hello"]},
}
"""The cheapest request for each kind of model. An engine that answers one of them is healthy."""

_LIST_TIMEOUT: Final = aiohttp.ClientTimeout(total=10)
_CONTINUE_TIMEOUT: Final = aiohttp.ClientTimeout(total=30)


class Answer(NamedTuple):
    """An engine's HTTP response: the status, and the body as decoded JSON or else as text."""

    status: int
    body: Any

    @property
    def text(self) -> str:
        """The generated text of a chat or a completion; empty for other answers."""
        match self.body:
            case {"choices": [{"message": {"content": str(text)}} | {"text": str(text)}, *_]}:
                return text
            case _:
                return ""

    def __str__(self) -> str:
        return f"{self.status or 'no answer:'} {self.body!r:.200}"


class _Listed(msgspec.Struct):
    id: str


class _List(msgspec.Struct):
    data: list[_Listed]


class EngineApi:
    """An HTTP client for the OpenAI-compatible API of an inference engine.

    Args:
        http: The HTTP client.
        url: The address of the engine, without ``/v1``.
        key: The engine's API key; empty if it needs none.

    Attributes:
        is_llama_cpp: Whether an answer has shown that the engine is llama.cpp.
    """

    def __init__(self, http: aiohttp.ClientSession, url: str, key: str) -> None:
        self.url: Final = url
        self.is_llama_cpp = False
        self._http = http
        self._headers = {"Content-Type": "application/json"}
        if key:
            self._headers["Authorization"] = f"Bearer {key}"

    def post(
        self, path: str, body: bytes, headers: Mapping[str, str] | None = None, **options: Any
    ) -> aiohttp.client._RequestContextManager:
        """Send a POST request to the inference engine's ``/v1/{path}``."""
        return self._http.post(
            f"{self.url}/v1/{path}",
            data=body,
            headers={**(headers or {}), **self._headers},
            allow_redirects=False,
            **options,
        )

    async def ask(self, path: str, body: Mapping[str, Any], model: str) -> Answer:
        """POST ``body`` as JSON to the inference engine's ``/v1/{path}``, and read the response.

        ``model`` is added to the body. A connection error gives the status `UNREACHABLE`.
        """
        try:
            async with self.post(path, msgspec.json.encode({**body, "model": model})) as response:
                data = await response.read()
        except aiohttp.ClientError as error:
            return Answer(UNREACHABLE, str(error))
        if response.headers.get("Server") == "llama.cpp":
            self.is_llama_cpp = True
            # llama.cpp announces keep-alive, but closes the connection after a stream. A request
            # that was sent in between would be lost.
            self._headers["Connection"] = "close"
        with suppress(ValueError):
            return Answer(response.status, msgspec.json.decode(data))
        return Answer(response.status, data.decode(errors="replace"))

    async def names(self) -> list[str] | None:
        """Return the model names in ``/v1/models``; None if that request fails."""
        with suppress(aiohttp.ClientError, TimeoutError, ValueError):
            async with self._http.get(
                f"{self.url}/v1/models",
                headers=self._headers,
                allow_redirects=False,
                timeout=_LIST_TIMEOUT,
            ) as response:
                listed = msgspec.json.decode(await response.read(), type=_List)
                return [each.id for each in listed.data]
        return None

    async def refuses_connections(self) -> bool:
        """Return whether the engine's port is closed. The check causes no inference."""
        try:
            async with self._http.get(
                f"{self.url}/health",
                headers=self._headers,
                allow_redirects=False,
                timeout=_LIST_TIMEOUT,
            ):
                return False
        except (aiohttp.ClientError, TimeoutError) as error:
            return isinstance(error, aiohttp.ClientConnectorError)

    async def continues(self, model: str) -> bool:
        """Test whether the inference engine can resume an interrupted chat answer.

        Generate a short answer, then send its beginning back and ask the engine to continue it.
        Return True if the continuation equals the rest of the original answer.
        """
        whole = await self._pieces(model, messages=[_HELLO], max_tokens=6)
        begun = whole[:2]
        rest = whole[2:]
        if not rest:
            return False
        continued = await self._pieces(
            model,
            messages=[_HELLO, {"role": "assistant", "content": "".join(begun)}],
            max_tokens=6 - len(begun),
            continue_final_message=True,
            add_generation_prompt=False,
        )
        # Some engines reject the request fields for continuing an answer. Others ignore these
        # fields and begin a new answer, so a successful response is not enough.
        return "".join(continued) == "".join(rest)

    async def _pieces(self, model: str, **fields: Any) -> list[str]:
        """Send a streaming chat request, and return its text chunks; an empty list on any error."""
        body = msgspec.json.encode({**fields, "model": model, "temperature": 0, "stream": True})
        transcript = Transcript(check(CHAT, body), "")
        with suppress(aiohttp.ClientError, TimeoutError):
            async with self.post(CHAT.path, body, timeout=_CONTINUE_TIMEOUT) as response:
                transcript.read(await response.read())
        if transcript.error:
            return []
        return transcript.texts or []
