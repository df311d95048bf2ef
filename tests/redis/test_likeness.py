"""The gateway answers as Redis does."""

import asyncio
from itertools import islice

import pytest

from tests.redis.likeness import ANSWERS, FORMS, HAS_REDIS, Connection, commands, real_redis

pytestmark = pytest.mark.virtual_time


@pytest.fixture
async def ours(gateways):
    port = await gateways.open()
    connection = Connection(*await asyncio.open_connection("127.0.0.1", port))
    yield connection
    await connection.close()


@pytest.mark.parametrize("kind", FORMS)
async def test_recorded_answers(ours, kind):
    lines = (ANSWERS / f"{kind}.txt").read_text().splitlines()
    for number, (words, answer) in enumerate(zip(lines[::2], lines[1::2], strict=True)):
        assert await ours.ask(*words.split()) == answer.strip(), f"line {2 * number + 1}: {words}"


@pytest.mark.skipif(not HAS_REDIS, reason="there is no redis-server on PATH")
@pytest.mark.parametrize(
    "kind",
    [kind if kind == "keys" else pytest.param(kind, marks=pytest.mark.long) for kind in FORMS],
)
@pytest.mark.long
async def test_random_commands(ours, kind):
    async with real_redis() as redis:
        for seed in range(1, 4):
            await redis.ask("FLUSHALL")
            await ours.ask("FLUSHALL")
            history = []
            for words in islice(commands(kind, seed), 80):
                history.append(" ".join(words))
                assert await ours.ask(*words) == await redis.ask(*words), "\n".join(history)
