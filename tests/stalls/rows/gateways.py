"""Rows of programs that use the Redis gateway or the model gateway."""

import json
import subprocess
import sys
import time
import urllib.request
from contextlib import suppress

import redis

from tests.stalls.cells import IDLE_S, in_threads, light_row, sleep_until
from tests.stalls.network import Machine
from tests.stalls.processes import start
from tests.stalls.site import REDIS_PORT, listens, redis_gateways
from tests.support.paths import PROGRAMS
from tests.support.waiting import wait_for

DATABASES = 6
"""Each is kept in one slot. So many that each node is likely to lead one."""

CONVERSATIONS = 8
"""So many that each of two replicas is likely to get one."""


def redis_client(machine, database=0):
    """Return a client that waits for its gateway as long as that takes, and never retries."""
    return redis.Redis(machine.host, REDIS_PORT, database, socket_timeout=None, retry=None)


def redis_commands(cell):
    clients = [redis_client(Machine.USER, database) for database in range(DATABASES)]
    cell.repeat(lambda: [client.incr(cell.name) for client in clients], pause_s=1)


def push(cell, _):
    for database in range(DATABASES):
        with redis_client(Machine.HEALTHY, database) as client:
            client.rpush(cell.name, "job")


def redis_blpop(cell):
    def work(database):
        client = redis_client(Machine.USER, database)
        while True:
            with cell.reporting_errors():
                client.blpop(cell.name)
                cell.progress_of(database, among=DATABASES)
            time.sleep(0.1)

    in_threads(work, range(DATABASES))


def publish(cell, _):
    with redis_client(Machine.HEALTHY) as client:
        client.publish(cell.name, "message")


def redis_subscriber(cell):
    while True:
        with cell.reporting_errors():
            subscription = redis_client(Machine.USER).pubsub(ignore_subscribe_messages=True)
            subscription.subscribe(cell.name)
            for _ in subscription.listen():
                cell.progress()
        time.sleep(0.5)


class ModelService:
    """A model gateway on the user's machine, and an engine that its replicas share."""

    def __init__(self, cell):
        self._cell = cell
        port = cell.port
        engine_port = port + 1
        self._url = f"http://{Machine.USER.host}:{port}/v1/chat/completions"
        self._engine_url = f"http://127.0.0.1:{engine_port}"
        cell.path.mkdir()
        (cell.path / "facts.json").write_text("{}")
        engine = [sys.executable, PROGRAMS / "toy_engine.py", cell.path, str(engine_port)]
        start(Machine.HEALTHY, cell.site.setup_log, subprocess.run, engine)
        wait_for(lambda: listens("127.0.0.1", engine_port), "the engine listens")
        address = f"--host {Machine.USER.host} --port {port}"
        cell.start_service(f"models gateway {address} --url {cell.url}")
        wait_for(lambda: listens(Machine.USER.host, port), "the gateway listens")

    def add_replica(self, model, machine):
        """Start a replica, and wait until the model answers."""
        options = f"--host {machine.host} --engine-url {self._engine_url} --url {self._cell.url}"
        self._cell.start_service(f"models serve {model} {options}", machine)
        while not self._answers(model):
            time.sleep(0.5)

    def ask(self, model):
        for number in range(CONVERSATIONS):
            messages = [{"role": "user", "content": f"question {number}"}]
            body = json.dumps({"model": model, "messages": messages}).encode()
            request = urllib.request.Request(self._url, body, {"Content-Type": "application/json"})
            with urllib.request.urlopen(request) as answer:
                answer.read()

    def _answers(self, model):
        with suppress(OSError):
            self.ask(model)
            return True
        return False


def new_model(cell):
    """After the fault a new replica starts, which the gateway must learn of."""
    service = ModelService(cell)
    service.add_replica(f"{cell.name}-old", Machine.USER)
    cell.progress()
    sleep_until(IDLE_S)
    service.add_replica(f"{cell.name}-new", Machine.USER)
    cell.repeat(lambda: service.ask(f"{cell.name}-new"), pause_s=1)


def two_replicas(cell):
    """One of the two replicas runs on the failing machine."""
    service = ModelService(cell)
    for machine in (Machine.N3, Machine.HEALTHY):
        service.add_replica(cell.name, machine)
    cell.repeat(lambda: service.ask(cell.name), pause_s=1)


ROWS = [
    light_row("Redis commands", redis_commands, needs=(redis_gateways,)),
    light_row("Redis BLPOP", redis_blpop, push, needs=(redis_gateways,)),
    light_row("Redis pub/sub", redis_subscriber, publish, needs=(redis_gateways,)),
    light_row("models, new replica", new_model, can_be_busy=False),
    light_row("models, replica on n3", two_replicas),
]
