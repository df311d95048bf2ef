"""The phases of a Redis Cluster: plain, with WAIT 1, and with keys of one slot.

The client is valkey-glide, because with many tasks redis-py would be the bottleneck. Tasks share
one client, which multiplexes their commands. WAIT blocks its connection, so a task that waits takes
a client of its own. It sends the write and the WAIT in one batch, which needs one round trip.
"""

from __future__ import annotations

import random
from contextlib import nullcontext
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from kvstore.cli.local.local_cluster import HOST
from scripts.common.loops import TASKS, PhaseFailed, repeat, run_async
from scripts.compare import ycsb
from scripts.compare.cases import GETS_A_SECOND, PUTS_A_SECOND
from scripts.compare.store import Entrant
from scripts.compare.tasks import Pool, concurrent_phases, tasks_phase
from scripts.speed.phases import COUNTER

try:
    glide: Any = import_module("glide")
    glide_sync: Any = import_module("glide_sync")
except ImportError:  # reported as `Missing`
    glide = glide_sync = None

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from scripts.common.figures import Timing
    from scripts.compare.store import Load, Phase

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
        self._pool = Pool()

    def _create(self, library: Any) -> Any:
        library.Logger.init(library.LogLevel.OFF)  # failed calls raise errors
        configuration = library.GlideClusterClientConfiguration(
            [library.NodeAddress(HOST, self._port)], request_timeout=TIMEOUT_MS
        )
        return library.GlideClusterClient.create(configuration)

    def connect(self) -> None:
        """Connect the blocking client, and the asyncio client that tasks share."""
        self._blocking = self._create(glide_sync)
        self._shared = run_async(self._create(glide))

    def close(self) -> None:
        """Close the clients that are connected."""
        run_async(self._pool.close())
        if self._shared is not None:
            run_async(self._shared.close())
        if self._blocking is not None:
            self._blocking.close()
        self._blocking = self._shared = None

    def entrants(self) -> list[Entrant]:
        """Make the entrants."""
        return [
            Entrant(
                "redis",
                client="valkey-glide, blocking and asyncio; batches are pipelines",
                promise="write: fsynced on 1 of 2, replicated later; read: not linearizable",
                phases={
                    "get": _repeated(lambda load: self._blocking.get(_key(load))),
                    f"get_many-{BATCH_KEYS}": _repeated(
                        lambda load: self.get_many(load.draw(BATCH_KEYS)), BATCH_KEYS
                    ),
                    f"put_many-{BATCH_KEYS}": _repeated(self._put_many, BATCH_KEYS),
                    f"incr-one-key-{TASKS}-tasks": tasks_phase(
                        lambda _: self._shared.incr(COUNTER)
                    ),
                    **concurrent_phases(
                        "get", lambda load: self._shared.get(_key(load)), GETS_A_SECOND
                    ),
                    **self._phases_with_puts(
                        lambda key, value: self._blocking.set(key, value),
                        lambda key, value: self._shared.set(key, value),
                    ),
                },
            ),
            Entrant(
                "redis + WAIT 1",
                client="the same; a client for each writing task",
                promise="write: fsynced on 2 of 2, may still be lost in a failover",
                phases={
                    f"put_many-{BATCH_KEYS}": _repeated(self._put_many_wait, BATCH_KEYS),
                    f"incr-one-key-{TASKS}-tasks": tasks_phase(
                        lambda _: self._write_wait_async("INCR", COUNTER)
                    ),
                    **self._phases_with_puts(
                        lambda key, value: self._write_wait("SET", key, value),
                        lambda key, value: self._write_wait_async("SET", key, value),
                    ),
                },
            ),
            Entrant(
                "redis MSET/MGET",
                client=f"the same; the {BATCH_KEYS} keys of a call share a slot",
                promise="the same as redis; all keys of a call must have one tag",
                phases={f"put_many-{BATCH_KEYS}": self._mset, f"get_many-{BATCH_KEYS}": self._mget},
            ),
        ]

    def _phases_with_puts(
        self, put: Callable[[str, bytes], Any], put_async: Callable[[str, bytes], Any]
    ) -> dict[str, Phase]:
        return {
            "put": _repeated(lambda load: put(_key(load), load.value)),
            **concurrent_phases(
                "put", lambda load: put_async(_key(load), load.value), PUTS_A_SECOND
            ),
            **ycsb.phases(
                blocking=lambda: ycsb.Calls(self._blocking.get, put),
                connect=lambda: nullcontext(ycsb.Calls(self._shared.get, put_async)),
                has_scans=False,
            ),
        }

    def get_many(self, keys: Sequence[str | bytes]) -> list[bytes | None]:
        """Get keys of any slots with a pipeline."""
        batch = glide_sync.ClusterBatch(is_atomic=False)
        for key in keys:
            batch.get(key)
        values: list[bytes | None] = self._blocking.exec(batch, raise_on_error=True)
        assert len(values) == len(keys)
        return values

    def _put_many(self, load: Load) -> None:
        self._blocking.exec(_batch_of_sets(load), raise_on_error=True)

    def _put_many_wait(self, load: Load) -> None:
        batch = _batch_of_sets(load).wait(1, WAIT_MS)  # the client sends WAIT to each master
        _check_wait(self._blocking.exec(batch, raise_on_error=True))

    def _write_wait(self, *command: str | bytes) -> None:
        _check_wait(_send_with_wait(glide_sync, self._blocking, command))

    async def _write_wait_async(self, *command: str | bytes) -> None:
        if not self._pool.idle:  # the pool grows during the warm-up
            self._pool.idle.append(await self._create(glide))
        _check_wait(await self._pool.use(lambda client: _send_with_wait(glide, client, command)))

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


def _repeated(call: Callable[[Load], object], keys_per_call: int = 1) -> Phase:
    return lambda load, seconds: repeat(lambda: call(load), seconds, keys_per_call)


def _batch_of_sets(load: Load) -> Any:
    batch = glide_sync.ClusterBatch(is_atomic=False)
    for key in load.draw(BATCH_KEYS):
        batch.set(key, load.value)
    return batch


def _send_with_wait(library: Any, client: Any, command: Sequence[str | bytes]) -> Any:
    """Send a command and a WAIT to the master of the command's key."""
    batch = library.ClusterBatch(is_atomic=False).custom_command([*command]).wait(1, WAIT_MS)
    route = library.SlotKeyRoute(library.SlotType.PRIMARY, command[1])
    return client.exec(batch, raise_on_error=True, options=library.ClusterBatchOptions(route=route))


def _check_wait(answers: list[Any]) -> None:
    """Raise `PhaseFailed` unless the WAIT at the end of a batch has counted a replica."""
    if answers[-1] < 1:
        raise PhaseFailed(f"no Redis replica had a write within {WAIT_MS} ms")
