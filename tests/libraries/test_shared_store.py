"""Programs with several worker processes on one shared directory."""

import os
import socket
import subprocess
import sys
import urllib.request
from contextlib import contextmanager

import pytest

import kvstore
from tests.support.owners import end_owner, kill_owner
from tests.support.waiting import WAIT_S, wait_for

pytestmark = pytest.mark.libraries

WSGI = """
import os
import kvstore

db = kvstore.open("store", shared=True, timeout=100)
db.put(f"loaded:{os.getpid()}", True)

def app(environ, start_response):
    count = db.incr("visits")
    start_response("200 OK", [])
    return [b"%d" % count]
"""

ASGI = """
import os
from contextlib import asynccontextmanager
import kvstore
from fastapi import FastAPI

db = kvstore.open_async("store", shared=True, timeout=100)

@asynccontextmanager
async def lifespan(_):
    async with db:
        await db.put(f"loaded:{os.getpid()}", True)
        yield

app = FastAPI(lifespan=lifespan)

@app.get("/")
async def visit():
    return await db.incr("visits")
"""

TASKS = """
import os
import kvstore
from celery import Celery, signals

db = kvstore.open("store", shared=True, timeout=100)
db.put("parent", os.getpid())
app = Celery(broker="memory://")
app.conf.broker_transport_options = {"polling_interval": 0.05}

@app.task
def count():
    assert db.get("parent") != os.getpid()
    db.incr("tasks")

@signals.worker_ready.connect
def send_tasks(**_):
    for _ in range(6):
        count.delay()
"""

TRAINING = """
import sys
import kvstore
from torch.utils.data import DataLoader, Dataset

class Samples(Dataset):
    def __init__(self, db):
        self.db = db

    def __len__(self):
        return 20

    def __getitem__(self, index):
        self.db.incr("reads")
        return self.db.get(f"sample:{index}")

if __name__ == "__main__":
    with kvstore.open("store", shared=True, timeout=100) as db:
        db.put_many({f"sample:{index}": index for index in range(20)})
        loader = DataLoader(Samples(db), num_workers=2, multiprocessing_context=sys.argv[1])
        assert [int(sample) for sample in loader] == list(range(20))
"""


@pytest.fixture
def store(tmp_path):
    with kvstore.open(tmp_path / "store", shared=True, timeout=WAIT_S) as client:
        yield client
    end_owner(tmp_path / "store")


@contextmanager
def running(folder, program, arguments, **options):
    (folder / "program.py").write_text(program)
    environment = {**os.environ, "C_FORCE_ROOT": "1", "HOME": str(folder)}
    command = [sys.executable, "-m", *arguments]
    with subprocess.Popen(command, cwd=folder, env=environment, **options) as process:
        try:
            yield process
        finally:
            process.terminate()


GUNICORN = "gunicorn -w 2 -b fd://{} program:app"


@pytest.mark.parametrize(
    ("program", "command", "loads"),
    [
        (WSGI, GUNICORN, 2),
        (WSGI, f"{GUNICORN} --preload", 1),
        (ASGI, "uvicorn --workers 2 --timeout-worker-healthcheck 100 --fd {} program:app", 2),
    ],
    ids=["gunicorn", "gunicorn-preload", "uvicorn"],
)
def test_web_workers_count_together_and_outlive_the_owner(store, tmp_path, program, command, loads):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        arguments = command.format(listener.fileno()).split()
        with running(tmp_path, program, arguments, pass_fds=[listener.fileno()]):
            wait_for(lambda: len(list(store.scan("loaded:"))) >= loads, "the program is loaded")
            for visit in range(1, 21):
                with urllib.request.urlopen(url, timeout=WAIT_S) as answer:
                    assert int(answer.read()) == visit
                if visit == 10:
                    kill_owner(tmp_path / "store")


def test_the_prefork_pool_of_celery(store, tmp_path):
    arguments = ["celery", "-A", "program", "worker", "--pool", "prefork", "--concurrency", "2"]
    with running(tmp_path, TASKS, arguments):
        wait_for(lambda: store.get("tasks") == 6, "all tasks run")


@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_the_workers_of_a_data_loader(store, tmp_path, start_method):
    with running(tmp_path, TRAINING, ["program", start_method]) as process:
        assert process.wait() == 0
    assert store.get("reads") == 20
