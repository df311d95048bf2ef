"""Watches. The alternative is a Redis stream, which can also be resumed."""

from itertools import islice
from typing import Final

from kvstore import Client, recipes
from tests.bench.features.clients import Command, Http, Resp
from tests.bench.features.stores import COMMAND, HTTP, OURS, RESP
from tests.bench.features.subject import Subject
from tests.bench.features.trial import Trial

WATCHES: Final = Subject("watches")


@WATCHES.row("write and watch {} changes", 10, *OURS, HTTP)
def changes(db: Client | Http, t: Trial) -> None:
    def write_and_watch() -> int:
        t.fill(pairs)
        return len([*islice(events, t.size)])

    pairs = t.pairs()
    with db.watch(t.name) as events:
        t.expect(t.time(write_and_watch), t.size)


@WATCHES.also(COMMAND)
def changes_by_command(db: Command, t: Trial) -> None:
    def write_and_watch() -> list[str]:
        with db.watch(t.name, limit=t.size) as lines:
            t.fill(pairs)
            return [line.rstrip() for line in lines]

    pairs = t.pairs()
    t.expect(sorted(t.time(write_and_watch)), [*pairs])


@WATCHES.also(*RESP)
def changes_in_a_stream(db: Resp, t: Trial) -> None:
    def write_and_read() -> int:
        pipeline = db.redis.pipeline(transaction=False)
        for key, value in pairs.items():
            pipeline.xadd(t.name, {key: value})
        return len(db.redis.xrange(t.name, pipeline.execute()[0]))

    pairs = t.pairs()
    t.expect(t.time(write_and_read), t.size)


@WATCHES.row("start a watch of {} keys, and see a change", 100, *OURS, HTTP)
def start(db: Client | Http, t: Trial) -> None:
    def watch() -> bool:
        with db.watch(t.name) as events:
            db.put(t.name, t.calls)
            return next(events) is not None

    t.fill(t.pairs())
    t.expect(t.time(watch), True)


@WATCHES.row("start a live copy of {} keys", 100, *OURS)
def live_copy(db: Client, t: Trial) -> None:
    def load() -> int:
        with recipes.live_copy(db, prefix) as copy:
            return len(copy)

    prefix = t.filled()
    t.expect(t.time(load), t.size)
