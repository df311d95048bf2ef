"""Programs that run with a release, and fill its store; see `make`.

The tests import the cached functions from here: their keys depend on the module and the code.
"""

import subprocess
import sys
import time
from datetime import date
from enum import Enum
from unittest.mock import patch

import kvstore
from kvstore import recipes

DECADES_S = 90 * 365 * 86_400
YEAR_2100_S = 4_102_444_800

WEIGHTS = bytes(range(251)) * 36_000
"""Three parts of a model file. They differ from each other, and compress well."""

ITEMS = [b"item-%04d" % number for number in range(1_500)]
"""More than one page of a Redis collection holds."""


class Name(str, Enum):  # noqa: UP042 - a `StrEnum` was always spelt as its text
    REPORTS = "reports"


def price(product, day, currency="EUR"):
    return {"product": product, "currency": currency, "release": kvstore.__version__}


def opening_day(shop: str) -> tuple[date, str]:
    return date(2020, 2, 29), kvstore.__version__


def cached_functions(db):
    """Return a function that is cached by its code, and one that is cached by a name."""
    by_code = recipes.cached(db, ttl=DECADES_S)(price)
    by_name = recipes.cached(db, ttl=DECADES_S, name="opening")(opening_day)
    return by_code, by_name


def write_jobs(db):
    queue = recipes.queue(db, "mail", attempts=1)
    queue.put({"to": "nobody"})
    queue.take().fail("no such address")
    queue.put("in the far future", delay=DECADES_S)
    queue = recipes.queue(db, "mail", ttl=2, pause=2)
    for value in ("failed once", "its worker died", "first", {"second": [1, b"\xff"]}):
        queue.put(value)
    failed, abandoned = queue.take(), queue.take()
    failed.fail("try again")
    return abandoned


def write_fence(db):
    """Take a lock with a fast clock, so that only the stored fence can give a higher one."""
    with (
        patch.object(time, "time", lambda: YEAR_2100_S),
        patch.object(time, "time_ns", lambda: YEAR_2100_S * 10**9),
        recipes.lock(db, "nightly") as lock,
    ):
        db.put("last fence", lock.fence)


def write_models(db):
    from kvstore.models import Registry

    models = Registry(db)
    models.publish("ranker", {"weights": WEIGHTS, "config/a.json": b"1"}, metrics={"loss": 0.5})
    models.publish("ranker", {"weights": WEIGHTS, "config/a.json": b"2"}, tags=["tuned"])
    for number in (1, 2):
        models.promote("ranker", number)
    return models


def write_checkpoints():
    import fsspec
    import torch

    from kvstore.filesystem import KVFileSystem
    from kvstore.torch.checkpoints import Checkpoints

    fsspec.register_implementation("kv", KVFileSystem)  # the source of a release is not installed
    checkpoints = Checkpoints("kv://runs/7")
    for step in (10, 20, 30):
        checkpoints.save({"weights": torch.full((3,), float(step))}, step)


def write_collections(redis):
    redis.set("string", "41")
    redis.set("expiring", "text", ex=DECADES_S)
    redis.rpush("list", *ITEMS)
    redis.hset("hash", mapping={item: number for number, item in enumerate(ITEMS)})
    redis.sadd("set", *ITEMS)
    redis.zadd("zset", {item: -number / 2 for number, item in enumerate(ITEMS)})
    for number in (1, 2, 3):
        redis.xadd("stream", {"n": number}, id=f"{number}-0")


def write_release_0_3(db, redis):
    """Store whole model files, streams of one tree, and names in their former spelling."""
    for name in (b"reports", Name.REPORTS):
        queue = recipes.queue(db, name, attempts=1)
        queue.put("failed")
        queue.take().fail("no paper")
        queue.put("waiting")
    write_models(db).publish(Name.REPORTS, {"weights": b"old"})
    write_collections(redis)


def write_recipes_and_collections(db, redis):
    write_fence(db)
    by_code, by_name = cached_functions(db)
    by_code("tea", date(2027, 1, 5))
    by_name("north")
    write_models(db).promote("ranker", 1, alias="fallback")
    write_collections(redis)
    redis.xgroup_create("stream", "workers", id="0")
    redis.xreadgroup("workers", "ada", {"stream": ">"}, count=2)
    redis.xack("stream", "workers", "1-0")
    abandoned = write_jobs(db)
    # These keys expire after some weeks, and the tests read them for longer.
    for key, _ in [*db.scan("fence:"), *db.scan("queue:{mail}:taken-tries:")]:
        db.touch(key, DECADES_S)
    assert abandoned.is_held


def write_release_0_12(db, redis):
    write_checkpoints()
    write_recipes_and_collections(db, redis)


def write_release_0_13(db, redis):
    """Store what 0.13 has added too. Its checkpoints have an archive in `tests/libraries/`."""
    import numpy as np

    from tests.storage.stores import tables

    subprocess.run([sys.executable, "-m", "kvstore", "rebalance", "--copies", "1"], check=True)
    tables.write(db)
    db.put("array", np.array([[1, 2], [3, 4]], "<i2"))
    db.put("deleted", 1)
    db.delete("deleted")
    db.put("time of the delete", time.time())

    redis.publish("news", "hello")
    ((message, _),) = db.scan("{redis:0}n")
    db.touch(message, DECADES_S)  # it expires after a minute
    redis.pipeline(transaction=False).select(1).set("a", 1).set("b", 2).select(0).execute()
    write_recipes_and_collections(db, redis)


def main(number, redis_port):
    from redis import Redis

    writers = {"0.3": write_release_0_3, "0.12": write_release_0_12, "0.13": write_release_0_13}
    writers[number](kvstore.connect(timeout=60), Redis(port=int(redis_port), protocol=2))
