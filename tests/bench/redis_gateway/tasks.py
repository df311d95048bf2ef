"""Compare `kvstore redis` with Redis: ``make bench NAME=redis``.

Everything runs on this machine. First one client sends the commands of `loads.py`. Then
Celery's clients send tasks that add two numbers, and wait for all results: one client and one
worker of four threads, then two clients and four such workers. The servers take turns, so that all
meet the same other load:

=======  =========================================================================
always   Redis that syncs each write to its disk (``appendfsync always``)
replica  the same with a replica; Celery waits for it after each write (WAIT)
kvstore  three nodes and a gateway
=======  =========================================================================

The CPU time is that of the servers. This needs Linux and `redis-server`.
"""

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

import click
import psutil
from redis import Redis

from tests.bench.common.figures import cpu_s
from tests.bench.common.page import page_option, publish, table
from tests.bench.redis_gateway.loads import EVENTS, fill_events, jobs, pushes, sets
from tests.bench.redis_gateway.suites import (
    PYTHON,
    ROOT,
    is_alone,
    pip,
    run_alone,
    running,
    wait_until_ready,
)

type Case = Callable[[str, int], AbstractContextManager[Callable[[], float]]]
"""Prepares a number of jobs for a server. The function runs them, and returns their rate."""

LOADS: Final[dict[str, Callable[[Redis, int], None]]] = {
    "`SET`": sets,
    "`LPUSH` and `BRPOP`": pushes,
    "a job of three scripts": jobs,
    f"the same with {EVENTS:,} events in its stream": partial(jobs, events=EVENTS),
}
CELERY_LOADS: Final = {"1 worker, 1 client": (1, 1), "4 workers, 2 clients": (4, 2)}
"""How many workers and clients run at the same time."""
PORTS: Final = {"always": 16390, "replica": 16391, "kvstore": 16393}
REPLICA_PORT: Final = 16394

PROGRAM: Final = """
import os, sys, time
from celery import Celery
from redis.client import Pipeline, Redis

def wait_for_replica(connection):
    connection.send_command("WAIT", 1, 0)
    connection.read_response()

if os.environ.get("WAITS"):
    parse, execute = Redis.parse_response, Pipeline._execute_transaction

    def parse_response(self, connection, name, **options):
        answer = parse(self, connection, name, **options)
        if name in ("LPUSH", "BRPOP", "SET", "SADD") and answer:
            wait_for_replica(connection)
        return answer

    def execute_transaction(self, connection, *rest):
        answer = execute(self, connection, *rest)
        wait_for_replica(connection)
        return answer

    Redis.parse_response, Pipeline._execute_transaction = parse_response, execute_transaction

app = Celery("tasks", broker=os.environ["URL"], backend=os.environ["URL"])
app.conf.broker_connection_retry_on_startup = True

@app.task(name="add")
def add(a, b):
    return a + b

if __name__ == "__main__":
    count = int(sys.argv[1])
    add.delay(0, 0).get(timeout=300)
    begin = time.perf_counter()
    results = [add.delay(n, n) for n in range(count)]
    assert sum(result.get(timeout=300) for result in results) == count * (count - 1)
    print(count / (time.perf_counter() - begin))
"""


class Figures(NamedTuple):
    """A server's rate of jobs, and what one job costs."""

    per_second: float
    cpu_ms: float
    nodes_ms: float
    reads: float
    batches: float


@click.command()
@click.option("--jobs", "count", type=click.IntRange(2), default=300, show_default=True)
@click.option("--rounds", type=click.IntRange(1), default=3, show_default=True)
@page_option
def main(count: int, rounds: int, page: Path | None) -> None:
    """Measure the servers in turns, with this number of jobs in each round."""
    if not is_alone():
        ROOT.mkdir(parents=True, exist_ok=True)
        pip("install", "celery", "packaging", "redis")  # kombu does not name packaging
        run_alone("tests.bench.redis_gateway.tasks")
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(dir=ROOT)))
        (folder / "tasks.py").write_text(PROGRAM)
        servers = _start_servers(stack, folder)
        without_replica = {name: pids for name, pids in servers.items() if name != "replica"}
        for name in without_replica:
            with Redis(port=PORTS[name], socket_timeout=None) as client:
                fill_events(client)
        commands = {
            title: _compare(without_replica, partial(_one_client, load), count, rounds)
            for title, load in LOADS.items()
        }
        celery = {
            title: _compare(servers, partial(_celery, folder, workers, clients), count, rounds)
            for title, (workers, clients) in CELERY_LOADS.items()
        }
    settings = f"Medians of {rounds} rounds of {count}."
    publish(page, "redis-commands", _commands_table(commands), settings)
    publish(page, "celery", _celery_table(celery), settings)


def _commands_table(results: dict[str, dict[str, Figures]]) -> str:
    rows = []
    for title, servers in results.items():
        ours = servers["kvstore"]
        cpu = f"{ours.cpu_ms:.1f} ({ours.nodes_ms:.1f})"
        requests = [f"{ours.reads:.1f}", f"{ours.batches:.1f}"]
        rows.append([title, f"{servers['always'].cpu_ms:.2f}", cpu, *requests])
    what = "CPU time for each, in ms (of that, the nodes)"
    return table([what, "Redis", "ringkv", "reads", "batches"], rows)


def _celery_table(results: dict[str, dict[str, Figures]]) -> str:
    titles = {
        "always": "Redis, `appendfsync always`",
        "replica": "the same, and the client waits for a replica (`WAIT`)",
        "kvstore": "three nodes and a gateway",
    }
    rows = []
    for name, title in titles.items():
        figures = [servers[name] for servers in results.values()]
        rows.append([title, *(f"{one.per_second:.0f} ({one.cpu_ms:.1f} ms)" for one in figures)])
    return table(["tasks a second (CPU time of the servers for each)", *results], rows)


def _start_servers(stack: ExitStack, folder: Path) -> dict[str, list[int]]:
    """Start all servers; returns their processes, first the one that the clients speak to."""

    def start(*command: str) -> int:
        return stack.enter_context(running(command)).pid

    def redis(port: int, *options: str) -> int:
        (folder / str(port)).mkdir()
        place = "--port", str(port), "--dir", str(folder / str(port)), "--save", ""
        synced = "--appendonly", "yes", "--appendfsync", "always"
        return start("redis-server", *place, *synced, *options)

    def ours(name: str, port: int) -> list[int]:
        kvstore = sys.executable, "-m", "kvstore"
        place = f"--dir={folder / name}", f"--port={port}", f"--http-port={port + 1_000}"
        return [
            start(*kvstore, "redis", f"--url=kv://127.0.0.1:{port}", f"--port={PORTS[name]}"),
            start(*kvstore, "up", *place, "--no-load"),
        ]

    copy = "--replicaof", "127.0.0.1", str(PORTS["replica"])
    servers = {
        "always": [redis(PORTS["always"])],
        "replica": [redis(PORTS["replica"]), redis(REPLICA_PORT, *copy)],
        "kvstore": ours("kvstore", 17_421),
    }
    for port in PORTS.values():
        wait_until_ready(port)
    return servers


def _compare(
    servers: dict[str, list[int]], case: Case, count: int, rounds: int
) -> dict[str, Figures]:
    """Measure the servers in turns, and return the medians of each."""
    results: dict[str, list[list[float]]] = {name: [] for name in servers}
    with ExitStack() as stack:
        runs = {name: stack.enter_context(case(name, count)) for name in servers}
        for name, pids in [*servers.items()] * rounds:
            before = _counters(name, pids)
            rate = runs[name]()
            pairs = zip(before, _counters(name, pids), strict=True)
            results[name].append([rate, *[(after - begin) / count for begin, after in pairs]])
    return {name: Figures(*map(median, zip(*rows, strict=True))) for name, rows in results.items()}


def _counters(name: str, pids: list[int]) -> list[float]:
    """Return the CPU time of a server and of its nodes, and the requests of its gateway."""
    with Redis(port=PORTS[name]) as client:
        stats = client.info("stats")
    requests = [stats.get(one, 0) for one in ("kvstore_reads", "kvstore_batches")]
    first, *others = map(_cpu_ms, pids)
    return [first + sum(others), sum(others), *requests]


@contextmanager
def _one_client(
    load: Callable[[Redis, int], None], name: str, count: int
) -> Iterator[Callable[[], float]]:
    def run() -> float:
        begin = time.perf_counter()
        load(client, count)
        return count / (time.perf_counter() - begin)

    with Redis(port=PORTS[name], socket_timeout=None) as client:
        load(client, 5)  # starts the process for scripts
        yield run


@contextmanager
def _celery(
    folder: Path, workers: int, clients: int, name: str, count: int
) -> Iterator[Callable[[], float]]:
    environment = {**os.environ, "URL": f"redis://127.0.0.1:{PORTS[name]}/0"}
    environment |= {"PYTHONWARNINGS": "ignore", "WAITS": "1" if name == "replica" else ""}
    celery = str(PYTHON), "-m", "celery", "-A", "tasks"
    options = "-c", "4", "-P", "threads", "--loglevel", "ERROR"

    def run() -> float:
        program = [str(PYTHON), "tasks.py", str(count // clients)]
        sending = [
            subprocess.Popen(
                program, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
            )
            for _ in range(clients)
        ]
        return sum(float(one.communicate()[0]) for one in sending)

    with ExitStack() as stack:
        for number in range(workers):
            worker = *celery, "worker", "-n", f"worker{number}", *options
            stack.enter_context(running(worker, cwd=folder, env=environment))
        status = [*celery, "inspect", "ping", "--timeout", "1"]
        while True:  # until all are there
            answer = subprocess.run(
                status, cwd=folder, env=environment, capture_output=True, text=True, check=False
            )
            if answer.stdout.count("pong") == workers:
                break
        yield run


def _cpu_ms(pid: int) -> float:
    """Return the CPU time of a process and its children, with those that have ended."""
    return 1_000 * cpu_s(pid, *(one.pid for one in psutil.Process(pid).children(recursive=True)))


if __name__ == "__main__":
    main()
