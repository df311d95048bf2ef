"""What one client does in ``make bench NAME=redis``, one command after the other."""

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from redis import Redis

EVENTS: Final = 10_000
"""The length of the stream of a queue that has run for a while: BullMQ's default limit."""

ADD: Final = """
local counter, wait, marker, meta, events = unpack(KEYS)
local id = redis.call('INCR', counter)
redis.call('HSET', 'job:' .. id, 'name', 'add', 'data', ARGV[2], 'opts', '{}', 'delay', 0)
redis.call('XADD', events, 'MAXLEN', '~', ARGV[1], '*', 'event', 'added', 'jobId', id)
if redis.call('HEXISTS', meta, 'paused') == 0 then
    redis.call('LPUSH', wait, id)
    redis.call('ZADD', marker, 0, '0')
end
redis.call('XADD', events, 'MAXLEN', '~', ARGV[1], '*', 'event', 'waiting', 'jobId', id)
return id
"""

TAKE: Final = """
local wait, active, delayed, meta, events = unpack(KEYS)
redis.call('ZRANGEBYSCORE', delayed, 0, 1, 'LIMIT', 0, 1000)
if redis.call('HEXISTS', meta, 'paused') == 1 then return end
local id = redis.call('RPOPLPUSH', wait, active)
redis.call('SET', 'job:' .. id .. ':lock', 'token', 'PX', 30000)
redis.call('XADD', events, 'MAXLEN', '~', ARGV[1], '*', 'event', 'active', 'jobId', id)
redis.call('HINCRBY', 'job:' .. id, 'attempts', 1)
return redis.call('HGETALL', 'job:' .. id)
"""

FINISH: Final = """
local active, stalled, events = unpack(KEYS)
local id = ARGV[2]
assert(redis.call('GET', 'job:' .. id .. ':lock') == 'token')
redis.call('DEL', 'job:' .. id .. ':lock')
redis.call('SREM', stalled, id)
assert(redis.call('LREM', active, -1, id) == 1)
redis.call('DEL', 'job:' .. id)
redis.call('XADD', events, 'MAXLEN', '~', ARGV[1], '*', 'event', 'completed', 'jobId', id)
"""


def fill_events(client: Redis) -> None:
    """Give the stream of `jobs` all the events that it keeps."""
    with client.pipeline(transaction=False) as pipe:
        for number in range(EVENTS):
            pipe.xadd(f"events:{EVENTS}", {"event": "completed", "jobId": number})
        pipe.execute()


def jobs(client: Redis, count: int, events: int = 10) -> None:
    """Add, take and finish jobs with three scripts like BullMQ's; a stream keeps their events."""
    add, take, finish = map(client.register_script, (ADD, TAKE, FINISH))
    stream = f"events:{events}"
    for _ in range(count):
        job = add(["id", "wait", "marker", "meta", stream], [events, "x" * 100])
        take(["wait", "active", "delayed", "meta", stream], [events])
        finish(["active", "stalled", stream], [events, job])


def pushes(client: Redis, count: int) -> None:
    """Put an item into a list, and take it."""
    for _ in range(count):
        client.lpush("list", b"x" * 100)
        client.brpop(["list"], 1)


def sets(client: Redis, count: int) -> None:
    """Store a short string: the least that a command can write."""
    for _ in range(count):
        client.set("string", b"x" * 100)
