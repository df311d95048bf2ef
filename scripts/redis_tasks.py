"""Compare Celery on `kvstore redis` with Celery on Redis: ``make bench NAME=redis``.

Everything runs on this machine. Clients send tasks that add two numbers, and wait for all results:
first one client and one worker of four threads, then two clients and four such workers. The servers
take turns, so that all meet the same other load:

=======  =========================================================================
always   Redis that syncs each write to its disk (``appendfsync always``)
replica  the same with a replica; the client waits for it after each write (WAIT)
kvstore  three nodes and a gateway
=======  =========================================================================

The CPU time is that of the servers. This needs Linux and
`redis-server`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import ExitStack
from statistics import median
from typing import Final

import psutil
from redis import Redis

from scripts.redis_suites import (
    KVSTORE,
    PYTHON,
    ROOT,
    is_alone,
    pip,
    run_alone,
    running,
    wait_until_ready,
)

TASKS: Final = int(sys.argv[1]) if len(sys.argv) > 1 else 600
ROUNDS: Final = int(sys.argv[2]) if len(sys.argv) > 2 else 5
LOADS: Final = (1, 1), (4, 2)
"""How many workers and clients run at the same time."""
PORTS: Final = {"always": 16390, "replica": 16391, "kvstore": 16392}
REPLICA_PORT: Final = 16393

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


def main() -> None:
    """Measure in turns, and print the medians."""
    folder = ROOT / "celery-tasks"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "tasks.py").write_text(PROGRAM)
    cluster = "up", "--dir", str(folder / "data"), "--port=17411", "--http-port=18411", "--no-load"
    gateway = "redis", "--url", "kv://127.0.0.1:17411", "--port", str(PORTS["kvstore"])
    with ExitStack() as stack:

        def start(*command: str) -> int:
            return stack.enter_context(running(command)).pid

        def redis(port: int, *options: str) -> int:
            (folder / str(port)).mkdir(exist_ok=True)
            place = "--port", str(port), "--dir", str(folder / str(port)), "--save", ""
            synced = "--appendonly", "yes", "--appendfsync", "always"
            return start("redis-server", *place, *synced, *options)

        copy = "--replicaof", "127.0.0.1", str(PORTS["replica"])
        servers = {
            "always": [redis(PORTS["always"])],
            "replica": [redis(PORTS["replica"]), redis(REPLICA_PORT, *copy)],
            "kvstore": [start(str(KVSTORE), *cluster), start(str(KVSTORE), *gateway)],
        }
        for port in PORTS.values():
            wait_until_ready(port)
        for workers, clients in LOADS:
            print(f"workers: {workers}, clients: {clients}")
            with Redis(port=PORTS["kvstore"]) as client:
                before = client.info("stats")
                _compare(servers, workers, clients)
                after = client.info("stats")
            reads, batches = (
                (after[name] - before[name]) / ROUNDS / TASKS
                for name in ("kvstore_reads", "kvstore_batches")
            )
            print(f"for a task the gateway read {reads:.1f} times and wrote {batches:.1f} batches")


def _compare(servers: dict[str, list[int]], workers: int, clients: int) -> None:
    """Measure all servers in turns, and print the medians."""
    rates: dict[str, list[float]] = {name: [] for name in servers}
    costs: dict[str, list[float]] = {name: [] for name in servers}
    for _ in range(ROUNDS):
        for name, pids in servers.items():
            rate, cost = _measure(name, pids, workers, clients)
            rates[name].append(rate)
            costs[name].append(cost)
            print(f"{name:8} {rate:6.0f} tasks a second, {cost:5.1f} ms each", flush=True)
    print(f"medians of {ROUNDS} rounds:")
    for name in servers:
        rate = median(rates[name])
        print(
            f"{name:8} {rate:6.0f} tasks a second, {rate / median(rates['always']):4.2f} times "
            f"'always', {median(costs[name]):5.1f} ms of CPU time each"
        )


def _measure(name: str, pids: list[int], workers: int, clients: int) -> tuple[float, float]:
    """Return the tasks a second, and the milliseconds of the servers' CPU time for each."""
    environment = {**os.environ, "URL": f"redis://127.0.0.1:{PORTS[name]}/0"}
    environment |= {"PYTHONWARNINGS": "ignore", "WAITS": "1" if name == "replica" else ""}
    folder = ROOT / "celery-tasks"
    celery = str(PYTHON), "-m", "celery", "-A", "tasks"
    options = "-c", "4", "-P", "threads", "--loglevel", "ERROR"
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
        before = _seconds(pids)
        program = [str(PYTHON), "tasks.py", str(TASKS // clients)]
        sending = [
            subprocess.Popen(
                program, cwd=folder, env=environment, stdout=subprocess.PIPE, text=True
            )
            for _ in range(clients)
        ]
        rate = sum(float(one.communicate()[0]) for one in sending)
        return rate, 1_000 * (_seconds(pids) - before) / TASKS


def _seconds(pids: list[int]) -> float:
    """Return the CPU time of these processes and their children."""
    total = 0.0
    for pid in pids:
        process = psutil.Process(pid)
        for one in (process, *process.children(recursive=True)):
            times = one.cpu_times()
            total += times.user + times.system
    return total


if __name__ == "__main__":
    if is_alone():
        main()
    else:
        ROOT.mkdir(parents=True, exist_ok=True)
        pip("install", "celery", "packaging", "redis")  # kombu does not name packaging
        run_alone("scripts.redis_tasks")
