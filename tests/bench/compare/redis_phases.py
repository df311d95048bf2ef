"""The phases of a Redis Cluster: plain, with WAIT 1, and with keys of one slot.

The client is valkey-glide, which needs less CPU time than redis-py for batches and for many tasks.
The exception is WAIT from many tasks: it would block the one connection that valkey-glide has to
each server, and redis-py's pool is faster than a client for each task. A write and its WAIT are
sent in one pipeline, which needs one round trip.
"""

import random
from contextlib import nullcontext
from importlib import import_module
from typing import Any, Final

from kvstore.cli.local.local_cluster import HOST
from tests.bench.common.loops import TASKS, PhaseFailed, repeat, run_async
from tests.bench.compare import ycsb
from tests.bench.compare.store import Entrant
from tests.bench.compare.tasks import blocking_phase, concurrent_phases, tasks_phase
from tests.bench.speed.phases import COUNTER

try:
    glide: Any = import_module("glide")
    glide_sync: Any = import_module("glide_sync")
    redis_asyncio: Any = import_module("redis.asyncio")
except ImportError:  # reported as `Missing`
    glide = glide_sync = redis_asyncio = None

from collections.abc import Callable, Sequence

from tests.bench.common.figures import Timing
from tests.bench.compare.store import Load, Phase

BATCH_KEYS: Final = 100
WAIT_MS: Final = 5_000
TIMEOUT_MS: Final = 30_000


def mset_groups(keys: Sequence[str]) -> list[list[str]]:
    """Group the keys, and give each group a tag that puts its keys into one slot."""
    return [
        [f"{{{start}}}{key}" for key in keys[start : start + BATCH_KEYS]]
        for start in range(0, len(keys) - BATCH_KEYS + 1, BATCH_KEYS)
    ]


class Clients:
    """The clients that are measured."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._blocking: Any = None
        self._shared: Any = None
        self._pooled: Any = None

    def _create(self, library: Any) -> Any:
        library.Logger.init(library.LogLevel.OFF)  # failed calls raise errors
        configuration = library.GlideClusterClientConfiguration(
            [library.NodeAddress(HOST, self._port)], request_timeout=TIMEOUT_MS
        )
        return library.GlideClusterClient.create(configuration)

    def connect(self) -> None:
        """Connect all clients."""
        self._blocking = self._create(glide_sync)
        self._shared = run_async(self._create(glide))
        self._pooled = redis_asyncio.RedisCluster(
            host=HOST, port=self._port, max_connections=2 * TASKS
        )
        run_async(self._pooled.initialize())

    def close(self) -> None:
        """Close the clients that are connected."""
        if self._pooled is not None:
            run_async(self._pooled.aclose())
        if self._shared is not None:
            run_async(self._shared.close())
        if self._blocking is not None:
            self._blocking.close()
        self._blocking = self._shared = self._pooled = None

    def entrants(self) -> list[Entrant]:
        """Make the entrants."""
        return [
            Entrant(
                "redis",
                client="valkey-glide, blocking and asyncio; batches are pipelines",
                promise="write: fsynced on 1 of 2, replicated later; read: not linearizable",
                phases={
                    "get": blocking_phase(lambda load: self._blocking.get(_key(load))),
                    f"get_many-{BATCH_KEYS}": blocking_phase(self._get_many, BATCH_KEYS),
                    f"put_many-{BATCH_KEYS}": blocking_phase(self._put_many, BATCH_KEYS),
                    f"incr-one-key-{TASKS}-tasks": tasks_phase(
                        lambda _: self._shared.incr(COUNTER)
                    ),
                    **concurrent_phases("get", lambda load: self._shared.get(_key(load))),
                    **self._phases_with_puts(
                        lambda key, value: self._blocking.set(key, value),
                        lambda key, value: self._shared.set(key, value),
                    ),
                },
            ),
            Entrant(
                "redis + WAIT 1",
                client="the same; tasks write with redis-py, which is faster here",
                promise="write: fsynced on 2 of 2, may still be lost in a failover",
                phases={
                    f"put_many-{BATCH_KEYS}": blocking_phase(self._put_many_wait, BATCH_KEYS),
                    f"incr-one-key-{TASKS}-tasks": tasks_phase(
                        lambda _: self._write_wait_async("INCR", COUNTER)
                    ),
                    **self._phases_with_puts(
                        self._put_wait,
                        lambda key, value: self._write_wait_async("SET", key, value),
                    ),
                },
            ),
            Entrant(
                "redis MSET/MGET",
                client=f"valkey-glide; the {BATCH_KEYS} keys of a call share a slot",
                promise="the same as redis; all keys of a call must have one tag",
                phases={f"put_many-{BATCH_KEYS}": self._mset, f"get_many-{BATCH_KEYS}": self._mget},
            ),
        ]

    def _phases_with_puts(
        self, put: Callable[[str, bytes], Any], put_async: Callable[[str, bytes], Any]
    ) -> dict[str, Phase]:
        return {
            "put": blocking_phase(lambda load: put(_key(load), load.value)),
            **concurrent_phases("put", lambda load: put_async(_key(load), load.value)),
            **ycsb.phases(
                blocking=lambda: ycsb.Calls(self._blocking.get, put),
                connect=lambda: nullcontext(ycsb.Calls(self._shared.get, put_async)),
                has_scans=False,
            ),
        }

    def _get_many(self, load: Load) -> None:
        batch = glide_sync.ClusterBatch(is_atomic=False)
        for key in load.draw(BATCH_KEYS):
            batch.get(key)
        assert len(self._blocking.exec(batch, raise_on_error=True)) == BATCH_KEYS

    def _put_many(self, load: Load) -> None:
        self._blocking.exec(_batch_of_sets(load), raise_on_error=True)

    def _put_many_wait(self, load: Load) -> None:
        batch = _batch_of_sets(load).wait(1, WAIT_MS)  # the client sends WAIT to each master
        _check_wait(self._blocking.exec(batch, raise_on_error=True))

    def _put_wait(self, key: str, value: bytes) -> None:
        batch = glide_sync.ClusterBatch(is_atomic=False).set(key, value).wait(1, WAIT_MS)
        master = glide_sync.SlotKeyRoute(glide_sync.SlotType.PRIMARY, key)
        options = glide_sync.ClusterBatchOptions(route=master)
        _check_wait(self._blocking.exec(batch, raise_on_error=True, options=options))

    async def _write_wait_async(self, command: str, key: str, *arguments: bytes) -> None:
        pipeline = self._pooled.pipeline().execute_command(command, key, *arguments)
        master = self._pooled.get_node_from_key(key)
        pipeline.execute_command("WAIT", 1, WAIT_MS, target_nodes=master)
        _check_wait(await pipeline.execute())

    def _mset(self, load: Load, seconds: float) -> Timing:
        groups = mset_groups(load.stored)

        def call() -> None:
            self._blocking.mset(dict.fromkeys(random.choice(groups), load.value))

        return repeat(call, seconds, BATCH_KEYS)

    def _mget(self, load: Load, seconds: float) -> Timing:
        groups = mset_groups(load.stored)
        return repeat(lambda: self._blocking.mget(random.choice(groups)), seconds, BATCH_KEYS)


def _key(load: Load) -> str:
    return random.choice(load.drawn)


def _batch_of_sets(load: Load) -> Any:
    batch = glide_sync.ClusterBatch(is_atomic=False)
    for key in load.draw(BATCH_KEYS):
        batch.set(key, load.value)
    return batch


def _check_wait(answers: list[Any]) -> None:
    """Raise `PhaseFailed` unless the WAIT at the end of a batch has counted a replica."""
    if answers[-1] < 1:
        raise PhaseFailed(f"no Redis replica had a write within {WAIT_MS} ms")
