"""A web application on a shared directory is backed up to a bucket while it transfers money."""

import os
import socket
import subprocess
import sys
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import kvstore
from tests.support.cluster_processes import command_here
from tests.support.owners import end_owner
from tests.support.s3_server import BUCKET, running_s3
from tests.support.waiting import WAIT_S, wait_for

pytestmark = [pytest.mark.libraries, pytest.mark.timeout(900)]

WORKERS = 4
BACKUPS = int(os.environ.get("BUCKET_BACKUPS", "2"))
"""Twenty take minutes."""
ACCOUNTS = {f"account:{number}": 1_000 for number in range(8)}
PLACE = f"s3://{BUCKET}/bank"

BANK = f"""
import os, random
import kvstore

db = kvstore.open("store", shared=True, timeout=100)
db.put(f"{{{{workers}}}}{{os.getpid()}}", True)

def transfer(tx):
    payer, payee = random.sample({[*ACCOUNTS]}, 2)
    balances, amount = tx.get_many([payer, payee]), random.randint(1, 99)
    tx.put(payer, balances[payer] - amount)
    tx.put(payee, balances[payee] + amount)

def app(environ, start_response):
    db.transact(transfer)
    start_response("200 OK", [])
    return []
"""


def run(url, *arguments):
    done = command_here(*arguments, "--timeout", str(WAIT_S), url=url)
    assert done.returncode == 0, done.stderr
    return done.stdout


@contextmanager
def transfers(folder, store):
    """Run gunicorn, and keep all its workers busy."""

    def visit():
        while not stop.is_set():
            urllib.request.urlopen(url, timeout=WAIT_S).close()

    stop = threading.Event()
    (folder / "bank.py").write_text(BANK)
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/"
        arguments = f"-m gunicorn -w {WORKERS} -t 0 -b fd://{listener.fileno()} bank:app".split()
        server = subprocess.Popen(
            [sys.executable, *arguments], cwd=folder, pass_fds=[listener.fileno()]
        )
        stack.enter_context(server)
        stack.callback(server.terminate)
        wait_for(lambda: len([*store.scan("{workers}")]) == WORKERS, "the workers start")
        threads = stack.enter_context(ThreadPoolExecutor(WORKERS))
        stack.callback(stop.set)
        visitors = [threads.submit(visit) for _ in range(WORKERS)]
        yield
    for visitor in visitors:
        visitor.result()


def test_each_backup_restores_with_the_exact_total(
    cluster, db, tmp_path, tmp_path_factory, monkeypatch
):
    monkeypatch.setenv("HOME", str(tmp_path))
    directory = f"kv+file://{tmp_path}/store"
    with ExitStack() as stack:
        stack.enter_context(running_s3(tmp_path_factory.mktemp("s3")))
        stack.callback(end_owner, tmp_path / "store")
        store = stack.enter_context(kvstore.open(tmp_path / "store", shared=True, timeout=WAIT_S))
        store.put_many(ACCOUNTS)
        with transfers(tmp_path, store):
            names = [run(directory, "backup", PLACE).split()[0] for _ in range(BACKUPS)]
        states = set()
        for name in names:
            for url, client in ((directory, store), (cluster.url, db)):
                client.delete_many([*ACCOUNTS], timeout=WAIT_S)
                run(url, "restore", PLACE, "--name", name, "--keep-existing")
                balances = client.get_many([*ACCOUNTS], timeout=WAIT_S)
                assert sum(balances.values()) == sum(ACCOUNTS.values()), name
                states.add(frozenset(balances.items()))
        assert 1 < len(states) <= BACKUPS
