"""The collections, scripts and messages of the Redis protocol."""

from collections.abc import Callable
from contextlib import closing
from typing import Any, Final

from tests.bench.features.clients import PAGE, Resp
from tests.bench.features.stores import RESP
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

REDIS_ROWS: Final = Subject("redis")


def _add(t: Trial, add: Callable[[range], object]) -> None:
    for first in range(0, t.size, PAGE):
        add(range(first, min(t.size, first + PAGE)))


def _hash(db: Resp, t: Trial) -> None:
    _add(t, lambda numbers: db.redis.hset(t.name, mapping=dict.fromkeys(numbers, 0)))


def _sorted_set(db: Resp, t: Trial) -> None:
    _add(t, lambda numbers: db.redis.zadd(t.name, {number: number for number in numbers}))


@REDIS_ROWS.row("DBSIZE of {} keys", 1_000, *RESP)
def dbsize(db: Resp, t: Trial) -> None:
    before = db.redis.dbsize()
    t.filled()
    t.expect(t.time(db.redis.dbsize), before + t.size)


@REDIS_ROWS.row("pipeline of {} SETs", 10, *RESP)
def pipeline(db: Resp, t: Trial) -> None:
    def send() -> Any:
        commands = db.redis.pipeline(transaction=False)
        for key, value in pairs.items():
            commands.set(key, value)
        return commands.execute()

    pairs = t.pairs()
    t.time(send)
    t.expect(db.get_many([*pairs]), pairs)


@REDIS_ROWS.row("pipeline of {} SETs in a spread database", 10, *RESP)
def spread_pipeline(db: Resp, t: Trial) -> None:
    with closing(Resp(db.port, database=1)) as spread:
        pipeline(spread, t)


@REDIS_ROWS.row("script of {} INCRs", 10, *RESP)
def script(db: Resp, t: Trial) -> None:
    run = db.redis.register_script("for _ = 1, ARGV[1] do redis.call('INCR', KEYS[1]) end")
    t.time(lambda: run([t.name], [t.size]))
    t.expect(db.get(t.name), f"{t.size * t.calls}")


@REDIS_ROWS.row("HINCRBY in {} fields", 500, *RESP)
def hincrby(db: Resp, t: Trial) -> None:
    _hash(db, t)
    t.expect(t.time(lambda: db.redis.hincrby(t.name, t.size // 2)), t.calls)


@REDIS_ROWS.row("HGETALL of {} fields", 500, *RESP)
def hgetall(db: Resp, t: Trial) -> None:
    _hash(db, t)
    t.expect(len(t.time(lambda: db.redis.hgetall(t.name))), t.size)


@REDIS_ROWS.row("LINDEX in the middle of {} items", 500, *RESP)
def lindex(db: Resp, t: Trial) -> None:
    _add(t, lambda numbers: db.redis.rpush(t.name, *numbers))
    t.expect(int(t.time(lambda: db.redis.lindex(t.name, t.size // 2))), t.size // 2)


@REDIS_ROWS.row("SRANDMEMBER of {} members", 500, *RESP)
def srandmember(db: Resp, t: Trial) -> None:
    _add(t, lambda numbers: db.redis.sadd(t.name, *numbers))
    t.expect(int(t.time(lambda: db.redis.srandmember(t.name))) in range(t.size), True)


@REDIS_ROWS.row("ZINCRBY in {} members", 500, *RESP)
def zincrby(db: Resp, t: Trial) -> None:
    _sorted_set(db, t)
    t.expect(t.time(lambda: db.redis.zincrby(t.name, 1, 0)), t.calls)


@REDIS_ROWS.row("ZRANK in {} members", 500, *RESP)
def zrank(db: Resp, t: Trial) -> None:
    _sorted_set(db, t)
    t.expect(t.time(lambda: db.redis.zrank(t.name, t.size // 2)), t.size // 2)


@REDIS_ROWS.row("PUBLISH and receive {} bytes", 100, *RESP)
def publish(db: Resp, t: Trial) -> None:
    def send_and_receive() -> Any:
        db.redis.publish(t.name, message)
        return subscriber.get_message(timeout=None)["data"]

    message = t.text().encode()
    with db.redis.pubsub() as subscriber:
        subscriber.subscribe(t.name)
        subscriber.get_message(timeout=None)  # the confirmation
        t.expect(t.time(send_and_receive), message)
