"""RQ, Celery and BullMQ do each of thousands of jobs once: ``make check PARTS=redis-jobs``.

Two gateways have a worker each. In the middle, one after the other, the worker is stopped, its
gateway is killed, and both start again. The new gateway knows none of the queue's pages.
The worker stops first because these libraries may repeat or fail a job that loses its connection.
In the end the queues must be empty, since a job that is still there would run a second time.
"""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.support.redis_processes import gateway
from tests.support.waiting import WAIT_S, wait_for

JOBS = int(os.environ.get("REDIS_JOBS", "0"))

pytestmark = [
    pytest.mark.libraries,
    pytest.mark.timeout(400 + JOBS),
    pytest.mark.skipif(not JOBS, reason="`make check PARTS=redis-jobs` runs this"),
]

PROGRAMS = Path(__file__).with_name("queues")
PYTHON = sys.executable, str(PROGRAMS / "many_jobs.py")
NODE = "node", str(PROGRAMS / "many_jobs.js")

PRODUCERS = {"rq": (*PYTHON, "rq"), "celery": (*PYTHON, "celery"), "bullmq": NODE}
WORKERS = {
    "rq": (sys.executable, "-m", "rq.cli", "worker", "--burst", "--worker-class=many_jobs.Worker"),
    "celery": (sys.executable, "-m", "celery", "-A", "many_jobs", "worker", "-c", "2"),
    "bullmq": NODE,
}

UNFINISHED = {
    "rq": ("rq:queue:default", "rq:queue:default:intermediate", "rq:wip:default"),
    "celery": ("celery", "unacked"),
    "bullmq": ("bull:jobs:wait", "bull:jobs:active", "bull:jobs:delayed"),
}
"""The keys with waiting jobs, and then those with taken ones. An empty collection has no key."""


def environment(port):
    return os.environ | {
        "REDIS_PORT": str(port),
        "RQ_REDIS_URL": f"redis://127.0.0.1:{port}/0",
        "PYTHONPATH": os.pathsep.join([str(PROGRAMS), *sys.path]),
        "NODE_PATH": str(Path(sys.prefix) / "queues" / "node_modules"),
    }


@contextmanager
def worker_with_gateway(name, url, folder):
    with gateway(url, kill=True) as port, (folder / "workers.log").open("ab") as log:
        options = {"cwd": folder, "env": environment(port), "stdout": log, "stderr": log}
        with subprocess.Popen(WORKERS[name], **options) as worker:
            try:
                yield
            finally:
                worker.terminate()
                try:
                    worker.wait(WAIT_S)
                finally:
                    worker.kill()


@pytest.mark.parametrize("name", WORKERS)
def test_each_job_is_done_once(fresh, tmp_path, name):
    from redis import Redis

    done = tmp_path / "done"
    done.touch()

    def wait_until(count):
        while (before := done.read_text().count("\n")) < count:
            wait_for(lambda: done.read_text().count("\n") > before, f"job {before + 1} is done")

    with gateway(fresh.url) as port, Redis("127.0.0.1", port) as client:
        subprocess.run([*PRODUCERS[name], str(JOBS)], env=environment(port), check=True)
        assert client.llen(UNFINISHED[name][0]) == JOBS
    with ExitStack() as one, ExitStack() as other:
        for stack in one, other:
            stack.enter_context(worker_with_gateway(name, fresh.url, tmp_path))
        for third, stack in enumerate((one, other), 1):
            wait_until(third * JOBS // 3)
            stack.close()
            stack.enter_context(worker_with_gateway(name, fresh.url, tmp_path))
        wait_until(JOBS)
        with gateway(fresh.url) as port, Redis("127.0.0.1", port) as client:
            wait_for(lambda: not client.exists(*UNFINISHED[name]), "the queues are empty")
    assert sorted(map(int, done.read_text().split())) == [*range(JOBS)]
