"""Celery, RQ and Django use the cluster as their Redis, while its nodes are killed and frozen."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from tests.support.cluster_processes import kill
from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [pytest.mark.libraries, pytest.mark.timeout(400)]

PROGRAM = """
import os
from pathlib import Path

from celery import Celery

app = Celery("work", broker=os.environ["REDIS_URL"], backend=os.environ["REDIS_URL"])

@app.task
def double(number):
    return note("celery", number)

def note(kind, number):
    "Each run of a task leaves a letter in its file."
    with Path(f"{kind}-{number}").open("a") as file:
        file.write("x")
    return 2 * number
"""


@contextmanager
def worker(directory, url, *command):
    """Run a worker program in the directory of the tasks."""
    environment = {**os.environ, "REDIS_URL": url, "PYTHONPATH": str(directory)}
    with (
        (directory / f"{command[0]}.log").open("wb") as log,
        subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=directory,
            env=environment,
            stdout=log,
            stderr=log,
        ) as process,
    ):
        try:
            yield
        finally:
            process.terminate()


TASKS = 8
"""Celery has four processes, and gets so many tasks at once."""


def celery_client(url):
    """Return a function that hands in some tasks and waits for their results."""
    from celery import Celery

    app = Celery(broker=url, backend=url)

    def run(number):
        numbers = range(TASKS * number, TASKS * (number + 1))
        results = [app.send_task("work.double", [one]) for one in numbers]
        assert [one.get(timeout=WAIT_S) for one in results] == [2 * one for one in numbers]
        return 2 * number

    return run


def rq_client(url):
    from redis import Redis
    from rq import Queue

    queue = Queue(connection=Redis.from_url(url))

    def run(number):
        job = queue.enqueue("work.note", "rq", number)
        wait_for(lambda: job.get_status(refresh=True).value not in ("queued", "started"), "a job")
        return job.return_value()

    return run


def django_client(url):
    from django.core.cache.backends.redis import RedisCache

    cache = RedisCache(url, {})

    def run(number):
        cache.set("number", number, timeout=300)
        assert cache.incr("number", number) == 2 * number
        assert cache.add("number", 0) is False
        return cache.get("number")

    return run


def test_no_program_notices_that_nodes_die(fresh, tmp_path):
    (tmp_path / "work.py").write_text(PROGRAM)
    errors, stopping = [], threading.Event()
    done = {"celery": 0, "rq": 0, "django": 0}

    def use(name, run):
        try:
            while not stopping.is_set():
                assert run(done[name]) == 2 * done[name]
                done[name] += 1
        except BaseException as error:
            errors.append((name, done[name], error))

    with gateway(fresh.url) as port:
        urls = [f"redis://127.0.0.1:{port}/{number}" for number in range(3)]
        celery = "celery", "-A", "work", "worker", "-c", "4", "--loglevel", "WARNING"
        rq = "rq.cli", "worker", "--url", urls[1]
        clients = celery_client(urls[0]), rq_client(urls[1]), django_client(urls[2])
        with worker(tmp_path, urls[0], *celery), worker(tmp_path, urls[1], *rq):
            threads = [
                threading.Thread(target=use, args=pair) for pair in zip(done, clients, strict=True)
            ]
            for thread in threads:
                thread.start()

            def go_on(what):
                before = dict(done)
                wait_for(
                    lambda: errors or all(done[name] > before[name] + 2 for name in done), what
                )
                assert not errors

            go_on("all programs work")
            for node in fresh.nodes:
                kill(node)
                go_on(f"all go on without {node.name}")
                fresh.start_node(node)
                fresh.wait_ready(WAIT_S)
                node.signal(signal.SIGSTOP)
                go_on(f"all go on while {node.name} is frozen")
                node.signal(signal.SIGCONT)
            stopping.set()
            for thread in threads:
                thread.join()
    assert not errors
    for name, count in (("celery", TASKS * done["celery"]), ("rq", done["rq"])):
        runs = {path.name: path.read_text() for path in tmp_path.glob(f"{name}-*")}
        assert runs == {f"{name}-{number}": "x" for number in range(count)}
        log = next(tmp_path.glob(f"{name}*.log")).read_text()
        assert "Traceback" not in log, log
