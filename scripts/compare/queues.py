"""Compare a queue of `kvstore.recipes` with RQ on Redis: `make bench NAME=queues`.

Many workers, each a process of its own, take jobs that do nothing from a long queue. Then the queue
is emptied, and they wait for jobs that never come. Both stores run all the time, and the rounds
alternate between them, so that a ratio compares figures of the same minutes. The CPU time is
that of the workers and of the servers; the start of the workers does not count.

Redis syncs each write to the disk of its one machine. ringkv has it on two of three disks.
"""

from __future__ import annotations

import asyncio
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing import get_context
from statistics import median
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import click

import kvstore
from kvstore import recipes
from kvstore.errors import KVError, PartialFailure
from scripts.common.cluster import free_ports, new_cluster, running
from scripts.common.figures import cpu_s
from scripts.common.runner import measuring
from scripts.compare.store import executable, library_missing

try:
    import redis
    import rq
except ImportError:
    redis = None
    rq = None

if TYPE_CHECKING:
    from collections.abc import Iterator
    from multiprocessing.synchronize import Event, Semaphore
    from pathlib import Path

NAME: Final = "bench"
SECONDS: Final = 10.0
"""The length of a phase."""

FILL_TASKS: Final = 64


class Result(NamedTuple):
    """What a round has measured. The last two are milliseconds of CPU time."""

    jobs_per_s: float
    cpu_per_job: float
    idle_cpu_per_s: float


class RingkvQueue:
    """The queue of the recipes."""

    def __init__(self, url: str) -> None:
        self._db = kvstore.connect(url, timeout=60)
        self._url = url
        self._queue = recipes.queue(self._db, NAME)

    def fill(self, jobs: int) -> None:
        """Put jobs into the queue."""
        asyncio.run(self._fill(jobs))

    async def _fill(self, jobs: int) -> None:
        numbers = iter(range(jobs))
        async with kvstore.connect_async(self._url, timeout=60) as db:
            queue = recipes.queue(db, NAME)

            async def put() -> None:
                for number in numbers:
                    await queue.put(number)

            await asyncio.gather(*(put() for _ in range(FILL_TASKS)))

    def left(self) -> int:
        """Count the jobs that are not done."""
        return self._queue.waiting()

    def clear(self) -> None:
        """Remove all jobs that no worker has."""
        while keys := self._db.scan_page(f"queue:{{{NAME}}}:job:", limit=10_000, values=False).keys:
            with suppress(PartialFailure):  # the workers write, too: once more
                self._db.delete_many(keys)

    def work(self) -> None:
        """Do jobs for ever."""
        while True:
            with suppress(KVError), self._queue.take() as job:  # `clear` removes jobs
                nothing(job.value)


class RqQueue:
    """RQ on Redis. Its `SimpleWorker` does not fork for each job."""

    def __init__(self, url: str) -> None:
        self._redis = redis.Redis.from_url(url)
        self._queue = rq.Queue(NAME, connection=self._redis)

    def fill(self, jobs: int) -> None:
        """Put jobs into the queue."""
        name = "scripts.compare.queues.nothing"
        for first in range(0, jobs, 1_000):
            numbers = range(first, min(first + 1_000, jobs))
            self._queue.enqueue_many(
                [self._queue.prepare_data(name, (number,), result_ttl=0) for number in numbers]
            )

    def left(self) -> int:
        """Count the jobs that are not done."""
        return int(self._queue.count + self._queue.started_job_registry.count)

    def clear(self) -> None:
        """Remove all jobs that no worker has."""
        self._queue.delete(delete_jobs=True)

    def work(self) -> None:
        """Do jobs for ever."""
        worker = rq.SimpleWorker([self._queue], connection=self._redis)
        worker.work(logging_level="ERROR")


KINDS: Final[dict[str, Any]] = {"ringkv": RingkvQueue, "rq": RqQueue}


def nothing(number: int) -> None:
    """Do a job."""


def work(kind: str, url: str, ready: Semaphore, begin: Event) -> None:
    """Be one of the workers."""
    queue = KINDS[kind](url)
    queue.left()
    ready.release()
    begin.wait()
    queue.work()


@contextmanager
def workers(count: int, kind: str, url: str) -> Iterator[list[int]]:
    """Let workers begin once all are ready; yields their process ids."""
    context = get_context("fork")  # 50 new interpreters would take a minute to start
    ready, begin = context.Semaphore(0), context.Event()
    processes = [
        context.Process(target=work, args=(kind, url, ready, begin), daemon=True)
        for _ in range(count)
    ]
    try:
        for process in processes:
            process.start()
        for _ in processes:
            ready.acquire()
        begin.set()
        yield [process.pid for process in processes if process.pid is not None]
    finally:
        for process in processes:
            process.kill()
            process.join()


def cpu_ms(pids: list[int]) -> float:
    """Return the CPU time that processes have used."""
    return 1_000 * cpu_s(*pids)


def measure(kind: str, url: str, servers: list[int], jobs: int, count: int) -> Result:
    """Let workers do jobs for some time, and then wait for jobs that never come."""
    queue = KINDS[kind](url)
    queue.fill(jobs)
    with workers(count, kind, url) as found:
        pids = servers + found
        time.sleep(SECONDS / 4)
        left, before, begun = queue.left(), cpu_ms(pids), time.monotonic()
        time.sleep(SECONDS)
        done, used, seconds = left - queue.left(), cpu_ms(pids) - before, time.monotonic() - begun
        assert queue.left(), "the queue was too short"
        queue.clear()
        time.sleep(SECONDS / 4)
        before, begun = cpu_ms(pids), time.monotonic()
        time.sleep(SECONDS)
        idle = (cpu_ms(pids) - before) / (time.monotonic() - begun)
    return Result(done / seconds, used / done, idle)


@contextmanager
def running_redis(directory: Path) -> Iterator[tuple[str, int]]:
    """Run a Redis server that syncs each write."""
    port = free_ports(1)
    command = [
        executable("redis-server", "redis-server"),
        "--port",
        str(port),
        "--bind",
        "127.0.0.1",
    ]
    command += ["--dir", str(directory), "--appendonly", "yes", "--appendfsync", "always"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        try:
            client = redis.Redis(port=port)
            while True:
                try:
                    client.ping()
                    break
                except redis.ConnectionError:
                    time.sleep(0.1)
            yield f"redis://127.0.0.1:{port}", process.pid
        finally:
            process.terminate()


@click.command()
@click.option("--jobs", default=10_000, show_default=True)
@click.option("--workers", "count", default=50, show_default=True)
@click.option("--rounds", default=3, show_default=True)
def main(jobs: int, count: int, rounds: int) -> None:
    """Print the figures of both."""
    if rq is None:
        raise library_missing("rq", "rq")
    results: dict[str, list[Result]] = {"ringkv": [], "rq": []}
    with measuring() as directory, ExitStack() as stack:
        (directory / "redis").mkdir()
        cluster = stack.enter_context(running(new_cluster(directory / "ringkv")))
        nodes = [node.process.pid for node in cluster.nodes if node.process is not None]
        redis_url, redis_pid = stack.enter_context(running_redis(directory / "redis"))
        for _ in range(rounds):
            for kind, url, servers in (
                ("ringkv", cluster.url, nodes),
                ("rq", redis_url, [redis_pid]),
            ):
                result = measure(kind, url, servers, jobs, count)
                results[kind].append(result)
                click.echo(f"{kind:7} {result}")
    print_table(results)


def print_table(results: dict[str, list[Result]]) -> None:
    """Print the medians, and the median of the ratios of the rounds."""
    pairs = list(zip(results["ringkv"], results["rq"], strict=True))
    for at, name in enumerate(Result._fields):
        ours, theirs = (median(pair[side][at] for pair in pairs) for side in (0, 1))
        ratio = median(one[at] / other[at] for one, other in pairs)
        click.echo(f"{name:18} ringkv {ours:9.1f}   rq {theirs:9.1f}   ratio {ratio:5.2f}")


if __name__ == "__main__":
    main()
