"""The gateway answers as Redis does: for each size of collection, and each way to send commands.

One gateway fills the keys. The commands go to another one, which has read none of their pages, or
to both in turn. In the end all keys must have the same content as in Redis.
"""

import asyncio
from contextlib import AsyncExitStack
from itertools import cycle, islice, product
from random import Random

import pytest

from tests.redis.likeness import HAS_REDIS, WORDS, Connection, commands, real_redis, shown

pytestmark = [
    pytest.mark.virtual_time,
    pytest.mark.skipif(not HAS_REDIS, reason="there is no redis-server on PATH"),
]

SIZES = 0, 1, 3, 14, 130
"""With members of 1,000 bytes: nothing, one, a page, two levels, and three or more."""

LONGEST = 1_048_576 - 1_100
"""It fits into an entry together with another member: a field and its value share the limit."""

LARGE_WORDS = WORDS | {
    "word": WORDS["word"] + " #0 #1 #2 #13 #77 #129 #500 #empty 10.1 0.2 1e-5",
    "n": WORDS["n"] + " -100 -12 12 100",
    "few": WORDS["few"] + " 12 100",
    "bound": WORDS["bound"] + " 12 (100",
    "id": WORDS["id"] + " 13 77 129",
    "new": "7-7 15-* 140-1 150-* 160-* 170-1 180-* 190-* 200-0",
    "edge": WORDS["edge"] + " 77 (129",
}

ADD = {"lists": "RPUSH", "hashes": "HSET", "sets": "SADD", "sorted sets": "ZADD"}
KINDS = [*ADD, "streams", "consumer groups", "keys", "strings"]

READ = {
    "none": "EXISTS {}",
    "string": "GET {}",
    "list": "LRANGE {} 0 -1",
    "hash": "HGETALL {}",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XRANGE {} - +",
}

CALL = """
redis.setresp(tonumber(table.remove(ARGV, 1)))
local answer = redis.pcall(unpack(ARGV))
local shape = type(answer)
for _, name in ipairs {'ok', 'map', 'set', 'double'} do
    if shape == 'table' and answer[name] then shape = name end
end
return {shape, answer}
"""


def spelled(word, longest):
    """Return the text of a word: ``#7`` stands for a long member."""
    if word == "#empty":
        return ""
    if not word.startswith("#"):
        return word
    return f"{'0amx~'[int(word[1:]) % 5]}{word}".ljust(longest if word == "#2" else 1_000, ".")


def filling(kind, key, size):
    """Return the commands that give a key so many entries."""
    numbers = range(size)
    if kind in ("keys", "strings"):
        kind = "lists" if key in "ab" else ""
    if kind in ADD:
        forms = {"hashes": "#{0} {0}", "sorted sets": "{0} #{0}"}
        words = [word for n in numbers for word in forms.get(kind, "#{}").format(n).split()]
        return [[ADD[kind], key, *words]] if size else []
    if not kind:
        return [["SET", key, f"#{size % 4}"]] if size else []
    fill = [["XADD", key, str(n + 1), "f", f"#{n}"] for n in numbers]
    if kind == "consumer groups" and size:
        fill.append(f"XGROUP CREATE {key} g 0".split())
        fill.append(f"XREADGROUP GROUP g ann COUNT {size // 2 + 1} STREAMS {key} >".split())
    return fill


async def alone(connection, batch):
    return [await connection.ask(*words) for words in batch]


async def in_a_pipeline(connection, batch):
    return [*map(shown, await connection.send(batch), batch)]


async def in_multi(connection, batch):
    *queued, answers = await connection.send([["MULTI"], *batch, ["EXEC"]])
    assert queued == ["OK", *["QUEUED"] * len(batch)]
    return [*map(shown, answers, batch)]


def in_scripts(protocol):
    async def send(connection, batch):
        if protocol == "3":  # a map has no order in Lua
            batch = [words for words in batch if words[0] != "XINFO"]
        answers = await connection.send([["EVAL", CALL, "0", protocol, *words] for words in batch])
        return [
            f"{shape} {shown(rest[0], words) if rest else ''}"
            for (shape, *rest), words in zip(answers, batch, strict=True)
        ]

    send.__name__ = f"in scripts with protocol {protocol}"
    return send


WAYS = alone, in_a_pipeline, in_multi, in_scripts("2"), in_scripts("3")


async def content(connection):
    keys = WORDS["key"].split()
    kinds = await connection.send([["TYPE", key] for key in keys])
    reads = [READ[kind].format(key).split() for kind, key in zip(kinds, keys, strict=True)]
    return await in_a_pipeline(connection, reads)


async def compare(gateways, kind, seed, longest):
    chance, stream = Random(f"{kind} {seed}"), commands(kind, seed, LARGE_WORDS)

    def spell(batch):
        """Spell out all words. Only the first ``#2`` of a command is the longest member."""
        return [
            [
                spelled(word, 1_000 if word == "#2" and word in words[:at] else longest)
                for at, word in enumerate(words)
            ]
            for words in batch
        ]

    async with AsyncExitStack() as stack:
        redis, ours = await stack.enter_async_context(real_redis()), []
        for _ in range(2):
            ours.append(
                Connection(*await asyncio.open_connection("127.0.0.1", await gateways.open()))
            )
            stack.push_async_callback(ours[-1].close)
        for way, turns in product(WAYS, (ours[1:], ours)):
            sizes = dict(zip(WORDS["key"].split(), chance.sample(SIZES, 4), strict=True))
            fill = [words for key, size in sizes.items() for words in filling(kind, key, size)]
            fill = [["FLUSHDB"], ["MULTI"], *spell(fill), ["EXEC"]]
            for server in redis, ours[0]:
                await server.send(fill)
            history = [f"{way.__name__}, sizes {sizes}"]
            for gateway in islice(cycle(turns), 4):
                # With different scores, Redis answers ranges by name at random.
                batch = [words for words in islice(stream, 5) if "LEX" not in " ".join(words)]
                history += map(" ".join, batch)
                batch = spell(batch)
                check_alike(await way(gateway, batch), await way(redis, batch), history)
            check_alike(await content(ours[1]), await content(redis), history)


def check_alike(found, wanted, history):
    if found != wanted:  # `short` is slow for long members
        assert short(found) == short(wanted), "\n".join(history)


def short(answers):
    """Return answers without the padding of their members, and with 0 for a score of -0."""
    return [
        answer.replace("." * 990, "*").replace("*" * 100, "M").replace('"-0"', '"0"')
        for answer in answers
    ]


@pytest.mark.parametrize(
    "kind", [KINDS[0], *(pytest.param(kind, marks=pytest.mark.long) for kind in KINDS[1:])]
)
@pytest.mark.long
async def test_large_collections(gateways, kind):
    await compare(gateways, kind, 1, 5_000)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
async def test_members_of_a_mebibyte(gateways, kind):
    await compare(gateways, kind, 2, LONGEST)
