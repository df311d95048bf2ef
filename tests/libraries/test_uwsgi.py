"""uWSGI with its default settings: it loads the program once, and forks its workers in C."""

import json
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.owners import end_owner, kill_owner
from tests.support.waiting import WAIT_S

pytestmark = pytest.mark.libraries

WORKERS = 3

PROGRAM = """
import json, os, time
import kvstore
from kvstore import recipes
from kvstore.filesystem import KVFileSystem
from kvstore.models import Registry

WAIT_S, WORKERS = {wait_s}, {workers}
db = kvstore.connect(timeout=WAIT_S)
shared = kvstore.open("store", shared=True, timeout=WAIT_S)
files = KVFileSystem(timeout=WAIT_S)
models = Registry(db)
lock = recipes.lock(db, "total", ttl=WAIT_S)
for client in (db, shared, files.client):
    client.put("total", 0)  # so the workers inherit connections

def application(environ, start_response):
    visit = db.incr("visits")
    while db.get("visits") < visit + -visit % WORKERS:  # until each worker has a request
        time.sleep(0.01)
    name = f"visit-{{visit}}"
    with lock:
        db.put("total", db.get("total") + 1)
    files.pipe_file(name, name.encode())
    assert files.cat_file(name) == name.encode()
    models.publish(name, {{"weights": name.encode()}})
    assert (models.download(name, 1, to=name) / "weights").read_text() == name
    start_response("200 OK", [])
    return [json.dumps([os.getpid(), db._core.client_id, visit, shared.incr("total")]).encode()]
"""


@pytest.fixture
def url(db, tmp_path):
    (tmp_path / "program.py").write_text(PROGRAM.format(wait_s=WAIT_S, workers=WORKERS))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [
            Path(sys.executable).with_name("pyuwsgi"),
            *("--master", "--processes", str(WORKERS), "--die-on-term"),
            *("--http-socket", f"fd://{listener.fileno()}", "--wsgi-file", "program.py"),
        ]
        with subprocess.Popen(
            command, cwd=tmp_path, stdin=subprocess.DEVNULL, pass_fds=[listener.fileno()]
        ) as server:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
            server.terminate()
    end_owner(tmp_path / "store")


def visit(url):
    with urllib.request.urlopen(url, timeout=WAIT_S) as answer:
        return json.load(answer)


def test_every_write_of_every_worker_is_counted(db, url, tmp_path):
    with ThreadPoolExecutor(WORKERS) as threads:
        answers = list(threads.map(visit, [url] * WORKERS))
        kill_owner(tmp_path / "store")  # the next owner looks up the ids of earlier writes
        answers += threads.map(visit, [url] * WORKERS)
    processes, clients, in_cluster, in_shared_store = zip(*answers, strict=True)
    assert len(set(processes)) == len(set(clients)) == WORKERS
    assert sorted(in_cluster) == sorted(in_shared_store) == list(range(1, len(answers) + 1))
    assert db.get("total") == len(answers)
