"""The phases of the benchmark: each repeats one kind of call for some seconds and times the calls.

Keys are chosen at random from those that were stored before. So they are spread over all slots, and
a get always finds a value. A phase is a function of a `Target` and its length in seconds. `PHASES`
has their names, in the order of the table.
"""

import random
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

import kvstore
from kvstore.client import AsyncClient, Client
from tests.bench.common.figures import Timing
from tests.bench.common.loops import TASKS, WRK_KEYS_MAX, Call, in_tasks, repeat, run_wrk

VALUE: Final = random.Random(1).randbytes(100)
"""Random bytes, because compression would flatter the figures."""
LOAD_BYTES: Final = 1_000 * len(VALUE)
INCR_TASKS: Final = 100
COUNTER: Final = "counter"

WRK_SCRIPT: Final = """\
local method, keys = "{method}", {{{keys}}}
local body, headers = nil, {{}}
if method == "PUT" then
  body = string.rep("v", {value_bytes})
  headers["Content-Type"] = "application/octet-stream"
end
function request()
  return wrk.format(method, "/v1/kv/" .. keys[math.random(#keys)], headers, body)
end
"""


@dataclass(frozen=True)
class Target:
    """The cluster and the keys that a phase uses."""

    client: Client
    url: str
    http_url: str
    directory: Path
    """Where to write the script for wrk."""
    keys: Sequence[str]
    """All keys that are stored, in random order."""
    value: bytes = VALUE

    def draw(self, count: int) -> Sequence[str]:
        """Choose random keys. A slice of the shuffled list costs the client almost no time."""
        start = random.randrange(len(self.keys) - count + 1)
        return self.keys[start : start + count]


def shuffled_keys(count: int) -> list[str]:
    """Make the keys ``bench:000000`` and so on, in random order."""
    keys = [f"bench:{number:06}" for number in range(count)]
    random.shuffle(keys)
    return keys


def store_all(target: Target) -> None:
    """Store every key once, which also warms up the nodes."""
    count = max(1, LOAD_BYTES // len(target.value))
    for start in range(0, len(target.keys), count):
        target.client.put_many(dict.fromkeys(target.keys[start : start + count], target.value))


def put(target: Target, seconds: float) -> Timing:
    """Put one key per call."""
    client, keys, value = target.client, target.keys, target.value
    return repeat(lambda: client.put(random.choice(keys), value), seconds)


def get(target: Target, seconds: float) -> Timing:
    """Get one key per call."""
    client, keys = target.client, target.keys
    return repeat(lambda: client.get(random.choice(keys)), seconds)


def put_many(count: int, target: Target, seconds: float) -> Timing:
    """Put many keys per call."""

    def call() -> None:
        target.client.put_many(dict.fromkeys(target.draw(count), target.value))

    return repeat(call, seconds, count)


def get_many(count: int, target: Target, seconds: float) -> Timing:
    """Get many keys per call."""

    def call() -> None:
        found = target.client.get_many(target.draw(count))
        assert len(found) == count

    return repeat(call, seconds, count)


def scan_ten(target: Target, seconds: float) -> Timing:
    """Scan a prefix without a tag that ten keys have. An operation is a whole scan."""

    def call() -> None:
        assert len([*target.client.scan(random.choice(target.keys)[:-1])]) <= 10

    return repeat(call, seconds)


@asynccontextmanager
async def calling(
    call: Callable[[Target, AsyncClient], Awaitable[object]], target: Target
) -> AsyncIterator[Call]:
    """Connect an asyncio client and give the function that makes one call with it."""
    async with kvstore.connect_async(target.url) as client:
        yield lambda: call(target, client)


def one_put(target: Target, client: AsyncClient) -> Awaitable[object]:
    """Put a random key."""
    return client.put(random.choice(target.keys), target.value)


def one_get(target: Target, client: AsyncClient) -> Awaitable[object]:
    """Get a random key."""
    return client.get(random.choice(target.keys))


def one_incr(target: Target, client: AsyncClient) -> Awaitable[object]:
    """Add to the one counter."""
    return client.incr(COUNTER)


def tasks_put(target: Target, seconds: float) -> Timing:
    """Put single keys from many tasks that share one client."""
    return in_tasks(calling(one_put, target), seconds)


def tasks_get(target: Target, seconds: float) -> Timing:
    """Get single keys from many tasks that share one client."""
    return in_tasks(calling(one_get, target), seconds)


def incr(target: Target, seconds: float) -> Timing:
    """Add to one counter, one call at a time."""
    return repeat(lambda: target.client.incr(COUNTER), seconds)


def tasks_incr(tasks: int, target: Target, seconds: float) -> Timing:
    """Add to one counter from many tasks. The node applies each call to the result of the last."""
    return in_tasks(calling(one_incr, target), seconds, tasks)


def http(method: str, target: Target, seconds: float) -> Timing:
    """Run wrk against one node, which forwards requests for slots that other nodes lead."""
    keys = ",".join(f'"{key}"' for key in target.keys[:WRK_KEYS_MAX])
    script = WRK_SCRIPT.format(method=method, keys=keys, value_bytes=len(target.value))
    return run_wrk(script, target.http_url, target.directory, seconds)


PHASES: Final[dict[str, Callable[[Target, float], Timing]]] = {
    "put": put,
    "get": get,
    "put_many-100": partial(put_many, 100),
    "get_many-100": partial(get_many, 100),
    "put_many-1000": partial(put_many, 1_000),
    "get_many-1000": partial(get_many, 1_000),
    f"put-{TASKS}-tasks": tasks_put,
    f"get-{TASKS}-tasks": tasks_get,
    "scan-10": scan_ten,
    "incr-one-key": incr,
    f"incr-one-key-{INCR_TASKS}-tasks": partial(tasks_incr, INCR_TASKS),
    "http-put": partial(http, "PUT"),
    "http-get": partial(http, "GET"),
}
NEEDS_WRK: Final = ("http-put", "http-get")
