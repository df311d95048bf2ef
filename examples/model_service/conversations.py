"""Conversations with the service through the `openai` package, each answer of which is noted."""

import asyncio
import random
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, Self, cast

import openai

from examples.model_service.cities import QUESTIONS
from examples.model_service.model import ANSWER_TOKENS_MAX

if TYPE_CHECKING:
    from collections.abc import Sequence

    from examples.model_service.cities import City

TURNS = 3
"""Questions in a conversation. Then a new one begins."""

PAUSE_S = 4.0
"""Between an answer and the next question, on average."""

TIMEOUT_S = 120.0
"""A person who waits for longer has given up."""


class Answer(NamedTuple):
    """What came of a question. Times are in seconds.

    Attributes:
        text: What came before the end, or before the stream broke.
        wanted: The right answer; empty if it is not known.
        error: Why there is no whole answer; empty if there is one.
        replica: The address of the replica, and of the one that answered the question before.
        messages: The conversation up to the question.
    """

    begun: float
    first_text: float
    ended: float
    text: str
    wanted: str
    error: str
    gateway: str
    replica: str
    replica_before: str
    revision: int
    messages: Sequence[dict[str, str]] = ()

    @property
    def is_broken(self) -> bool:
        """Whether it ended in the middle."""
        return bool(self.error and self.text)

    @property
    def is_wrong(self) -> bool:
        """Whether it is a whole answer, but not the right one."""
        return not self.error and bool(self.wanted) and self.text != self.wanted


class Conversations:
    """So many people who ask where cities lie, inside an ``async with``.

    Each one uses one of the gateways, and another one if that does not answer.

    Attributes:
        answers: Those that have ended.
    """

    def __init__(
        self,
        gateways: Sequence[str],
        model: str,
        cities: Sequence[City],
        count: int,
        *,
        known: bool,
    ) -> None:
        self.answers: list[Answer] = []
        self._model = model
        self._cities = cities
        self._are_known = known
        self._chance = random.Random(0)
        self._clients = {
            url: openai.AsyncOpenAI(
                base_url=f"{url}/v1",
                api_key="this cluster has no keys",
                max_retries=0,  # the gateway tries again, and a dead gateway needs another one
                timeout=TIMEOUT_S,
                http_client=openai.DefaultAsyncHttpxClient(trust_env=False),  # not by a proxy
            )
            for url in gateways
        }
        self._count = count
        self._is_ending = False
        self._people: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._people = [
            asyncio.create_task(self._talk(list(self._clients)[number % len(self._clients)]))
            for number in range(self._count)
        ]
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        self._is_ending = True  # open questions are awaited, because their answers may never come
        if error_type is not None:
            for person in self._people:
                person.cancel()
        await asyncio.wait(self._people)
        for person in self._people:
            with suppress(asyncio.CancelledError):
                await person
        for client in self._clients.values():
            await client.close()

    async def _talk(self, gateway: str) -> None:
        """Have one conversation after the other."""
        while True:
            said: list[dict[str, str]] = []
            replica = ""
            for _ in range(TURNS):
                await asyncio.sleep(self._chance.uniform(0, 2 * PAUSE_S))
                if self._is_ending:
                    return
                city = self._chance.choice(self._cities)
                question = self._chance.choice(QUESTIONS).format(city.name)
                said.append({"role": "user", "content": question})
                wanted = city.answer if self._are_known else ""
                answer = await self._ask(gateway, said, wanted, replica)
                self.answers.append(answer)
                if answer.error:
                    break
                said.append({"role": "assistant", "content": answer.text})
                gateway, replica = answer.gateway, answer.replica

    async def _ask(
        self, gateway: str, said: list[dict[str, str]], wanted: str, replica_before: str
    ) -> Answer:
        """Ask at this gateway, or at the next one while there is no text yet."""
        begun = time.monotonic()
        first_text = 0.0
        text = error = replica = ""
        revision = 0
        others = [url for url in self._clients if url != gateway]
        for url in (gateway, *others):
            gateway = url
            try:
                reply = await self._clients[url].chat.completions.with_raw_response.create(
                    model=self._model,
                    messages=cast("Any", said),
                    max_tokens=ANSWER_TOKENS_MAX,
                    temperature=0,
                    stream=True,
                )
                replica = reply.headers["X-Replica"]
                revision = int(reply.headers["X-Revision"])
                async for event in reply.parse():
                    for choice in event.choices:
                        if choice.delta.content:
                            first_text = first_text or time.monotonic()
                            text += choice.delta.content
                error = ""
                break
            except openai.APIError as failure:
                error = str(failure) or type(failure).__name__
                if text:
                    break
        ended = time.monotonic()
        return Answer(
            *(begun, first_text or ended, ended, text.strip(), wanted, error),
            *(gateway, replica, replica_before, revision, tuple(said)),
        )
