"""Children that are forked in C, as by uWSGI, so that no hook of `os.register_at_fork` runs."""

import subprocess
import sys
from textwrap import dedent

import pytest

import kvstore
from tests.support.owners import end_owner
from tests.support.waiting import WAIT_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform == "win32", reason="it does not fork"),
]

PRELUDE = f"""
import asyncio, ctypes, os, signal, sys, threading
import kvstore

WAIT_S = {WAIT_S}
fork = ctypes.PyDLL(None).fork

def in_worker(function):
    child = fork()
    if child == 0:
        signal.alarm(int(WAIT_S))
        function()
        sys.exit()
    assert os.waitpid(child, 0)[1] == 0

def is_refused(function):
    try:
        function()
    except kvstore.ClientClosed:
        return True
    return False
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """The working directory of the programs, with a running store named "shared"."""
    folder = tmp_path_factory.mktemp("forks")
    with kvstore.open(folder / "shared", shared=True, timeout=WAIT_S) as db:
        db.put("ready", True)
        yield folder
    end_owner(folder / "shared")


def output_of(program, folder):
    command = [sys.executable, "-uWignore::DeprecationWarning", "-c", PRELUDE + dedent(program)]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.split()


def test_each_worker_has_its_own_id_sockets_and_random_numbers(folder):
    program = """
        db = kvstore.connect("kv+file://shared", timeout=WAIT_S)
        db.put("file", bytes(3_000_000))
        file = db.open("file")
        inherited = [each().sock for each in db._driver.transport._connections]
        assert inherited

        def work():
            first_call()
            assert all(sock.fileno() == -1 for sock in inherited)
            print(db._core.client_id, db._core.chance.random())

        for first_call in (
            lambda: db.get("n"),
            lambda: db.incr("n"),
            lambda: db.transact(lambda tx: tx.put("n", tx.get("n") + 1)),
            lambda: db.watch("n").close(),
            file.read,
        ):
            in_worker(work)
        assert db.get("n") == 2
    """
    assert len(set(output_of(program, folder))) == 10


def test_an_asyncio_client_works_in_workers_unless_the_parent_has_used_it(folder):
    program = """
        db = kvstore.connect_async("kv+file://shared", timeout=WAIT_S)

        async def count():
            async with db:
                await db.incr("asyncio")
                print(db._core.client_id)

        for _ in range(2):
            in_worker(lambda: asyncio.run(count()))
        run = asyncio.new_event_loop().run_until_complete
        run(db.get("asyncio"))
        for call in (db.close, lambda: db.get("asyncio")):
            in_worker(lambda: os._exit(not is_refused(lambda: run(call()))))
        run(count())
    """
    assert len(set(output_of(program, folder))) == 3


def test_a_lock_names_the_worker_that_holds_it(folder):
    program = """
        from kvstore import recipes

        db = kvstore.connect("kv+file://shared", timeout=WAIT_S)
        lock = recipes.lock(db, "report", ttl=WAIT_S)

        def work():
            with lock:
                print(os.getpid(), db.get(lock.key).split()[1])

        in_worker(work)
    """
    worker, named = output_of(program, folder)
    assert named == worker


def test_threads_that_notice_a_fork_together_wait_for_one_clean_up(folder):
    program = """
        from kvstore.system.forks import after_fork_in_child, clean_up_if_forked

        sys.setswitchinterval(WAIT_S)
        events = []

        def call():
            clean_up_if_forked()
            events.append("call")

        threads = [threading.Thread(target=call) for _ in range(3)]

        def clean_up():
            for thread in threads:
                thread.start()  # it keeps the GIL until it blocks or ends
            events.append("clean-up")

        def work():
            call()
            for thread in threads:
                thread.join()
            print(*events)

        after_fork_in_child(clean_up)
        in_worker(work)
    """
    assert output_of(program, folder) == ["clean-up", *["call"] * 4]


def test_a_worker_leaves_the_embedded_store_of_its_parent_alone(folder):
    program = """
        # A fork in C can deadlock on the GIL if the parent has threads. So only leave out our hook.
        assert "kvstore.system.forks" not in sys.modules
        os.register_at_fork = lambda **_: None
        fork = os.fork

        db = kvstore.open("parent", timeout=WAIT_S)
        db.put("n", 1)
        for thread in threading.enumerate():  # a worker would wait at its exit for a thread pool
            if thread.name not in ("MainThread", "embedded", "group-commit") and thread.is_alive():
                thread.join(WAIT_S)
                assert not thread.is_alive()

        def open_another():
            with kvstore.open("worker", timeout=WAIT_S) as own:
                print(own.incr("n"))

        in_worker(lambda: None)
        in_worker(db.close)
        in_worker(lambda: print(is_refused(lambda: db.get("n"))))
        in_worker(open_another)
        print(db.incr("n"))
    """
    assert output_of(program, folder) == ["True", "1", "2"]


def test_copies_of_a_memory_snapshot_share_no_operation_or_upload_id(folder):
    program = """
        from kvstore.cluster.operations import Delete

        db = kvstore.connect("kv+file://shared", timeout=WAIT_S)
        db.incr("before the snapshot")
        os.getpid = lambda same=os.getpid(): same
        core, delete = db._core, Delete(b"k")
        core.table.refresh_at = float("inf")

        def print_ids():
            deadline = core.now() + WAIT_S
            single = core.first_attempt(delete, b"k", deadline).request
            batch = next(core.execute([delete], [0], deadline)).sends[0].frame
            print(single.number, batch.number, core.new_id())

        for _ in range(3):
            in_worker(print_ids)
    """
    assert len(set(output_of(program, folder))) == 9


@pytest.mark.parametrize("files", [0, 8])
def test_a_daemon_that_has_closed_all_descriptors_keeps_its_new_files(folder, files):
    program = f"""
        db = kvstore.open("shared", shared=True, timeout=WAIT_S)
        db.incr("starts")

        def daemon():
            os.closerange(3, 1024)
            logs = [os.open(os.devnull, os.O_WRONLY) for _ in range({files})]
            db.incr("starts")
            db.close()
            print(sum(os.write(log, b"x") for log in logs))

        fork = os.fork
        in_worker(daemon)
    """
    assert output_of(program, folder) == [str(files)]
