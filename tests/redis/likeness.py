"""Commands by chance, to compare the gateway's answers with those of Redis.

`FORMS` says how commands look. A word in brackets is optional, ``a|b`` is one of two, and a name in
braces stands for one of the `WORDS`.

The answers of a real server are recorded in `tests/redis/answers`. To record them again, for
example after a change of the forms: ``python -m tests.redis.likeness``.
"""

import asyncio
import json
import math
import re
import shutil
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import hiredis

from tests.support.waiting import WAIT_S

ANSWERS = Path(__file__).with_name("answers")

RECORDED = 150
"""Commands of each kind that are recorded."""

HAS_REDIS = shutil.which("redis-server") is not None

WORDS = {
    "key": "a b c d",
    "n": "-3 -2 -1 0 1 2 3 5",
    "few": "0 1 2 3",
    "word": "x y z 1 2 10 3.5",
    "score": "-inf -1 0 0.5 1 1.5 2 3e10 inf x",
    "bound": "-inf 0 (0 1 (1 2 +inf inf x",
    "lex": "- + [x (x [y (z [1 x",
    "id": "1 2 3 0-1 1-1 1-2 2-1 3-3 5-0 6 7-7",
    "new": "1-1 2-1 3-3 5-0 6 7-7 8-* 9-* 12-* 14-1 15-* 20-0",
    "edge": "- + 1 2 (1-1 (2 3-3 5-0 (6",
    "group": "g g h",
    "who": "ann bob",
    "idle": "0 0 0 9999999",
    "at": "-1 0 3 9 100",
}

FORMS = {
    "strings": """
SET {key} {word} [NX|XX] [GET] [KEEPTTL]
SET {key} {word} [EX 100|0] [NX]
GET {key}
GETSET {key} {word}
GETDEL {key}
GETEX {key} [PERSIST]
SETNX {key} {word}
SETEX {key} 100|0|x {word}
MSET {key} {word} {key} {word}
MSETNX {key} {word} {key} {word}
MGET {key} {key}
INCR {key}
DECR {key}
INCRBY {key} {n}
DECRBY {key} {word}
INCRBYFLOAT {key} {word}
APPEND {key} {word}
STRLEN {key}
GETRANGE {key} {n} {n}
SETRANGE {key} {n} {word}
SETBIT {key} {at} 0|1|2
GETBIT {key} {at}
BITCOUNT {key} [{n} {n} [BYTE|BIT]]
LPUSH {key} {word}
""",
    "keys": """
SET {key} {word}
RPUSH {key} {word}
DEL {key} [{key}]
UNLINK {key}
EXISTS {key} {key}
TOUCH {key} {key}
TYPE {key}
EXPIRE {key} 100|200|-1|x [NX|XX|GT|LT]
EXPIREAT {key} 1|9999999999 [NX|XX] [GT|LT]
TTL {key}
EXPIRETIME {key}
PERSIST {key}
RENAME {key} {key}
RENAMENX {key} {key}
COPY {key} {key} [REPLACE]
KEYS *|a|a*|?
DBSIZE
""",
    "lists": """
LPUSH {key} {word} [{word}]
RPUSH {key} {word} [{word} {word}]
RPUSH {key} {word} {word} {word}
LPUSHX {key} {word}
RPUSHX {key} {word}
LPOP {key} [{n}]
RPOP {key} [{few}]
LLEN {key}
LRANGE {key} {n} {n}
LINDEX {key} {n}
LSET {key} {n} {word}
LINSERT {key} BEFORE|AFTER|x {word} {word}
LREM {key} {n} {word}
LTRIM {key} {n} {n}
LPOS {key} {word} [RANK {n}] [COUNT {n}] [MAXLEN {n}]
LMOVE {key} {key} LEFT|RIGHT LEFT|RIGHT
RPOPLPUSH {key} {key}
LMPOP 2 {key} {key} LEFT|RIGHT [COUNT {n}]
SET {key} {word}
DEL {key}
""",
    "hashes": """
HSET {key} {word} {word} [{word} {word}]
HSET {key} {word} {word} {word} {word}
HMSET {key} {word} {word}
HSETNX {key} {word} {word}
HGET {key} {word}
HMGET {key} {word} {word}
HGETALL {key}
HKEYS {key}
HVALS {key}
HLEN {key}
HEXISTS {key} {word}
HSTRLEN {key} {word}
HDEL {key} {word} {word}
HINCRBY {key} {word} {n}
HINCRBYFLOAT {key} {word} {word}
SET {key} {word}
DEL {key}
""",
    "sets": """
SADD {key} {word} [{word} {word}]
SADD {key} {word} {word} {word}
SREM {key} {word} {word}
SMEMBERS {key}
SCARD {key}
SISMEMBER {key} {word}
SMISMEMBER {key} {word} {word}
SMOVE {key} {key} {word}
SINTER {key} {key}
SUNION {key} {key} [{key}]
SDIFF {key} {key}
SINTERSTORE {key} {key} {key}
SUNIONSTORE {key} {key} {key}
SDIFFSTORE {key} {key} {key}
SINTERCARD 2 {key} {key} [LIMIT {n}]
SET {key} {word}
DEL {key}
""",
    "sorted sets": """
ZADD {key} [NX|XX] [GT|LT] [CH] {score} {word} [{score} {word}]
ZADD {key} {few} x {few} y {few} z
ZADD {key} [XX|NX] INCR {score} {word}
ZINCRBY {key} {score} {word}
ZREM {key} {word} {word}
ZCARD {key}
ZSCORE {key} {word}
ZMSCORE {key} {word} {word}
ZRANK {key} {word}
ZREVRANK {key} {word}
ZRANGE {key} {n} {n} [REV] [WITHSCORES]
ZRANGE {key} {bound} {bound} BYSCORE [REV] [LIMIT {n} {n}] [WITHSCORES]
ZRANGE {key} {lex} {lex} BYLEX [REV] [LIMIT {n} {n}]
ZRANGESTORE {key} {key} {n} {n}
ZREVRANGE {key} {n} {n} [WITHSCORES]
ZRANGEBYSCORE {key} {bound} {bound} [WITHSCORES] [LIMIT {n} {n}]
ZREVRANGEBYSCORE {key} {bound} {bound} [LIMIT {n} {n}]
ZCOUNT {key} {bound} {bound}
ZREMRANGEBYRANK {key} {n} {n}
ZREMRANGEBYSCORE {key} {bound} {bound}
ZPOPMIN {key} [{few}]
ZPOPMAX {key} [{few}]
ZMPOP 2 {key} {key} MIN|MAX [COUNT {n}]
ZUNION 2 {key} {key} [WEIGHTS {score} {n}] [AGGREGATE MIN|MAX|SUM] [WITHSCORES]
ZINTER 2 {key} {key} [AGGREGATE MIN|MAX|SUM] [WITHSCORES]
ZDIFF 2 {key} {key} [WITHSCORES]
ZUNIONSTORE {key} 2 {key} {key} [WEIGHTS {n} {n}]
ZINTERSTORE {key} 2 {key} {key}
ZDIFFSTORE {key} 2 {key} {key}
ZINTERCARD 2 {key} {key} [LIMIT {few}]
SADD {key} {word} {word}
SET {key} {word}
DEL {key}
""",
    "streams": """
XADD {key} [NOMKSTREAM] [MAXLEN [=] {few}] {new} f {word}
XADD {key} [MINID {id}] {new} f {word} g {word}
XADD {key} {new} f {word}
XLEN {key}
XDEL {key} {id} [{id}]
XTRIM {key} MAXLEN|MINID {few}
XRANGE {key} {edge} {edge} [COUNT {n}]
XREVRANGE {key} {edge} {edge} [COUNT {n}]
XREAD [COUNT {few}] STREAMS {key} {id}|0|0|$|>
XSETID {key} {id} [ENTRIESADDED {n}] [MAXDELETEDID {id}]
XINFO STREAM {key}
SET {key} {word}
DEL {key}
""",
    "consumer groups": """
XADD a|b {new} f {word}
XADD a|b {new} f {word}
XGROUP CREATE a|b|c {group} {id}|0|$ [MKSTREAM] [ENTRIESREAD {n}]
XGROUP CREATE a|b {group} 0 MKSTREAM
XGROUP SETID a|b {group} {id}|0|$ [ENTRIESREAD {n}]
XGROUP DESTROY a|b h
XGROUP CREATECONSUMER a|b {group} {who}
XGROUP DELCONSUMER a|b {group} {who}
XREADGROUP GROUP {group} {who} [COUNT {few}] [NOACK] STREAMS a|b >
XREADGROUP GROUP {group} {who} [COUNT {few}] STREAMS a b > >
XREADGROUP GROUP {group} {who} [COUNT {few}] STREAMS a|b {id}|0|$
XACK a|b {group} {id} {id}
XPENDING a|b {group}
XPENDING a|b {group} [IDLE {idle}] {edge} {edge} {n} [{who}]
XCLAIM a|b {group} {who} {idle} {id} {id} [IDLE 5000] [RETRYCOUNT {few}] [FORCE] [JUSTID]
XAUTOCLAIM a|b {group} {who} {idle} {edge} [COUNT {few}] [JUSTID]
XINFO STREAM a|b FULL [COUNT {few}]
XINFO GROUPS a|b|c
XINFO CONSUMERS a|b {group}
XDEL a|b {id}
XTRIM a|b MAXLEN {few}
COPY a b [REPLACE]
""",
}


def commands(kind: str, seed: int, words: dict[str, str] = WORDS) -> Iterator[list[str]]:
    """Yield commands of one kind for ever."""
    chance = Random(f"{kind} {seed}")
    forms = FORMS[kind].strip().splitlines()
    while True:
        yield [*_words(chance.choice(forms), chance, words)]


def _words(form: str, chance: Random, words: dict[str, str]) -> Iterator[str]:
    is_in = [True]  # for each open bracket, whether its words are there
    for part in re.findall(r"[][]|[^][ ]+", form):
        if part == "[":
            is_in.append(is_in[-1] and chance.random() < 0.4)
        elif part == "]":
            is_in.pop()
        elif is_in[-1]:
            word = chance.choice(part.split("|"))
            yield chance.choice(words[word[1:-1]].split()) if word[0] == "{" else word


class Connection:
    """A connection that shows answers as they are."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer
        self._answers = hiredis.Reader(notEnoughData=..., encoding="utf-8", errors="replace")

    async def ask(self, *words: str) -> str:
        """Send a command and return its answer as text."""
        return shown(*await self.send([words]), words)

    async def send(self, commands: Sequence[Sequence[str]]) -> list[Any]:
        """Send commands in one pipeline and return their answers."""
        self._writer.write(b"".join(hiredis.pack_command(tuple(words)) for words in commands))
        answers = []
        while len(answers) < len(commands):
            if (answer := self._answers.gets()) is ...:
                self._answers.feed(await self._reader.read(65_536) or b"-closed\r\n")
            else:
                answers.append(answer)
        return answers

    async def close(self) -> None:
        self._writer.close()
        await self._writer.wait_closed()


UNORDERED = {"SMEMBERS", "SINTER", "SUNION", "SDIFF", "HGETALL", "HKEYS", "HVALS", "KEYS"}
TIMES = {"idle", "seen-time", "radix-tree-keys", "radix-tree-nodes"}


def shown(answer: Any, words: Sequence[str]) -> str:
    """Return the answer to a command as text that can be compared."""
    return json.dumps(_shown(answer, words))


def _shown(answer: Any, words: Sequence[str]) -> Any:
    """Return an answer without what differs each time: times, and the order of sets."""
    if isinstance(answer, hiredis.ReplyError):
        return f"error: {answer}"
    if not isinstance(answer, list):
        is_time = isinstance(answer, int) and answer > 10**9
        if words[0] == "TTL" and isinstance(answer, int) and answer > 0 and not is_time:
            return math.ceil(answer / 100) * 100  # what was set; a real Redis has the real clock
        return "..." if is_time else answer
    if words[0] in UNORDERED:
        pairs = zip(answer[::2], answer[1::2], strict=True) if words[0] == "HGETALL" else answer
        return sorted(pairs)
    if words[0] == "XPENDING" and len(words) > 3:
        return [[id_, consumer, count] for id_, consumer, _, count in answer]
    before = [None, *answer]
    return [
        "..." if isinstance(name, str) and name in TIMES else _shown(one, ("",))
        for name, one in zip(before, answer, strict=False)
    ]


async def _connect(socket: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                return await asyncio.open_unix_connection(socket)
            except OSError:  # it does not listen yet
                await asyncio.sleep(0.01)


@asynccontextmanager
async def real_redis() -> AsyncIterator[Connection]:
    """Run a redis-server and connect to it."""
    with tempfile.TemporaryDirectory() as directory:
        socket = f"{directory}/socket"
        options = "--port", "0", "--unixsocket", socket, "--save", "", "--dir", directory
        server = await asyncio.create_subprocess_exec(
            "redis-server", *options, stdout=asyncio.subprocess.DEVNULL
        )
        try:
            connection = Connection(*await _connect(socket))
            try:
                yield connection
            finally:
                await connection.close()
        finally:
            server.terminate()
            await server.wait()


async def record() -> None:
    """Write down what a real server answers."""
    async with real_redis() as redis:
        for kind in FORMS:
            await redis.ask("FLUSHALL")
            lines = []
            for _, words in zip(range(RECORDED), commands(kind, 0), strict=False):
                lines += [" ".join(words), f"    {await redis.ask(*words)}"]
            (ANSWERS / f"{kind}.txt").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    asyncio.run(record())
